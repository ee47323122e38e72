{{/* Refuses combinations of values that cannot work. values.schema.json checks each value by itself. Takes (list $ PLAN). */}}
{{- define "flotte.check" -}}
{{- $values := (first .).Values }}
{{- $plan := last . }}

{{- $name := include "flotte.name" (first .) }}
{{- if not (regexMatch "^[a-z][-a-z0-9]*$" $name) }}
  {{- fail (printf "fullnameOverride: set it, because %q is no name for a Service (a letter, then letters, digits and -)" $name) }}
{{- end }}

{{- range list
  (list "auth.users" $values.auth.users "auth" $values.auth)
  (list "acl.rules" $values.acl.rules "acl" $values.acl)
  (list "test.password" $values.test.password "test" $values.test)
  (list "tls.certManager.enabled" $values.tls.certManager.enabled "tls" $values.tls)
  (list "nodeTls.certManager.enabled" $values.nodeTls.certManager.enabled "nodeTls" $values.nodeTls)
  (list "admin.tls.certManager.enabled" $values.admin.tls.certManager.enabled "admin.tls" $values.admin.tls) }}
  {{- if and (index . 1) (last .).existingSecret }}
    {{- fail (printf "%s and %s.existingSecret exclude each other: set one of them" (first .) (index . 2)) }}
  {{- end }}
{{- end }}

{{- /* The schema would print the value, which may be a password. */}}
{{- range $user, $hash := $values.auth.users }}
  {{- if not (regexMatch `^\$(argon2id(\$[^\s:$]+){4}|7(\$[^\s:$]+){3}|(2[aby]|6)(\$[^\s:$]+){2})$` $hash) }}
    {{- fail (printf "auth.users.%s is no password hash: run `flotte passwd FILE %s`, and copy what follows the colon" $user $user) }}
  {{- end }}
{{- end }}

{{- include "flotte.checkListeners" . }}
{{- include "flotte.checkGateways" . }}

{{- range $sink, $settings := ($values.sinks).declared }}
  {{- if ne (len (pick $settings "http" "postgres" "kafka" "publish")) 1 }}
    {{- fail (printf "sinks.declared.%s needs exactly one of http, postgres, kafka and publish" $sink) }}
  {{- end }}
{{- end }}

{{- if and (not $values.nodeTls.enabled) (not $values.networkPolicy.enabled) (not $values.nodeTls.allowPlain) }}
  {{- fail "nodeTls.enabled and networkPolicy.enabled are both false, so every pod could act as a node: enable one, or confirm it with nodeTls.allowPlain" }}
{{- end }}
{{- if and $values.networkPolicy.egress.enabled (not $values.networkPolicy.enabled) }}
  {{- fail "networkPolicy.egress.enabled needs networkPolicy.enabled" }}
{{- end }}
{{- if and $plan.secrets.tokens (not (hasKey $plan.secrets "admin-tls")) (not (has "admin.insecure" $plan.extra.paths)) }}
  {{- fail "admin.tokens.existingSecret needs admin.tls.existingSecret or admin.tls.certManager.enabled, or tokens travel in clear text; behind a service mesh, set admin.insecure in extraConfig" }}
{{- end }}
{{- if and (or $values.test.password $values.test.existingSecret) (not $values.test.username) }}
  {{- fail "test.username is empty, but the test has a password: set the user's name" }}
{{- end }}

{{- $cluster := dict }}
{{- range $key, $default := dict "drain_timeout_s" "10" "voters" "3" "replication_factor" "3" "session_groups" (toString $plan.groups) }}
  {{- $text := dig "cluster" $key $default $plan.extra.tables }}
  {{- $_ := set $cluster $key (regexFind "[0-9_]+" $text | replace "_" "" | atoi) }}
{{- end }}
{{- $drain := $cluster.drain_timeout_s }}
{{- if le (int $values.terminationGracePeriodSeconds) (add $drain 10) }}
  {{- fail (printf "terminationGracePeriodSeconds must be at least %d, or a draining node is killed: cluster.drain_timeout_s is %d" (add $drain 11) $drain) }}
{{- end }}
{{- $tolerated := max 1 (div (sub (min $values.replicas $cluster.voters $cluster.replication_factor) 1) 2) }}
{{- if gt (int $values.podDisruptionBudget.maxUnavailable) $tolerated }}
  {{- fail (printf "podDisruptionBudget.maxUnavailable must be at most %d, or evictions take a quorum away: replicas is %d, cluster.voters is %d, and cluster.replication_factor is %d" $tolerated (int $values.replicas) $cluster.voters $cluster.replication_factor) }}
{{- end }}
{{- with $plan.autoscaler }}
  {{- $most := mul $cluster.session_groups $cluster.replication_factor }}
  {{- if lt (int .maxReplicas) (int $values.replicas) }}
    {{- fail (printf "autoscaling.maxReplicas must be at least %d, the value of replicas" (int $values.replicas)) }}
  {{- else if gt (int .maxReplicas) $most }}
    {{- fail (printf "autoscaling.maxReplicas must be at most %d, or nodes get no replica: the cluster has %d session groups. Before the install, you can raise growsTo" $most $cluster.session_groups) }}
  {{- else if not $values.scaleIn.enabled }}
    {{- fail "autoscaling.enabled needs scaleIn.enabled: that hook keeps a rollback from removing the added pods" }}
  {{- else if not (or ($values.resources.requests).cpu ($values.resources.limits).cpu) }}
    {{- fail "autoscaling.enabled needs resources.requests.cpu, because autoscaling.cpuPercent is a share of it" }}
  {{- else if regexMatch `^v?0\.[1-5](\.|$)` $values.image.tag }}
    {{- fail "autoscaling.enabled needs an image.tag of 0.6.0 or later" }}
  {{- end }}
{{- end }}
{{- if and $values.declared (regexMatch `^v?0\.[1-5](\.|$)` $values.image.tag) }}
  {{- fail "declared needs an image.tag of 0.6.0 or later" }}
{{- end }}
{{- range $key := keys $values.podLabels | sortAlpha }}
  {{- if hasKey (include "flotte.stableLabels" (first $) | fromYaml) $key }}
    {{- fail (printf "podLabels must not have %s: the chart sets this label" $key) }}
  {{- end }}
{{- end }}

{{- $owners := dict
  "node.name" "fullnameOverride" "node.data_dir" "extraVolumeMounts"
  "cluster.bind" "bindAddress" "cluster.advertise" "fullnameOverride" "cluster.rejoin" "scaleIn.enabled"
  "cluster.join" "replicas" "cluster.bootstrap_expect" "replicas" "cluster.founders" "replicas"
  "cluster.insecure" "nodeTls" "cluster.tls" "nodeTls"
  "admin.bind" "bindAddress" "admin.tls" "admin.tls" "auth.allow_anonymous" "auth.allowAnonymous" }}
{{- range $volume, $owned := dict "passwords" (list "auth.password-file" "auth") "rules" (list "acl.file" "acl") "tokens" (list "admin.tokens_file" "admin.tokens")
  "sinks" (list "sinks.secrets_dir" "sinks.existingSecret") }}
  {{- if hasKey $plan.secrets $volume }}
    {{- $_ := set $owners (first $owned) (last $owned) }}
  {{- end }}
{{- end }}
{{- range $path := $plan.extra.paths }}
  {{- range $key, $value := $owners }}
    {{- if hasPrefix (printf "%s." $key) (printf "%s." $path) }}
      {{- fail (printf "extraConfig must not set %s: the chart sets it, see the value %s" $key $value) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- include "flotte.checkRules" $values.acl }}
{{- end }}

{{- /* Running nodes ignore a broken file of rules, so without this check it would only show at the next restart. */}}
{{- define "flotte.checkRules" -}}
{{- if eq .format "mosquitto" }}
  {{- range .rules | trimPrefix "\uFEFF" | splitList "\n" }}
    {{- if not (regexMatch `(?i)^\s*(#|$|(user|topic|pattern)\s+\S)` .) }}
      {{- fail (printf "acl.rules: expected a line of `user`, `topic` or `pattern`, as acl.format is mosquitto: %s" .) }}
    {{- end }}
  {{- end }}
{{- else }}
  {{- range (include "flotte.parseToml" (list "acl.rules" .rules) | fromJson).paths }}
    {{- if not (regexMatch `^(rule$|groups($|\.))` .) }}
      {{- fail (printf "acl.rules: expected `[[rule]]` or `[groups]`, not %s" .) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "flotte.checkListeners" -}}
{{- $values := (first .).Values }}
{{- $plan := last . }}
{{- if not $plan.listeners }}
  {{- fail "listeners: none over TCP is enabled, and the Service and `helm test` need one" }}
{{- end }}
{{- /* TCP and UDP cannot share a number: the patch of an upgrade tells the ports of a container apart by their number alone. */}}
{{- $ports := dict "7883" "the cluster port" "8080" "the admin port" }}
{{- $servicePorts := dict }}
{{- $asksForCert := false }}
{{- range concat $plan.listeners $plan.gateways }}
  {{- $value := printf "listeners.%s" .key }}
  {{- $port := toString (int .port) }}
  {{- if or (has .key (list "admin" "cluster")) (hasPrefix "lb-" .key) }}
    {{- fail (printf "%s: the chart uses this name for a port; choose another" $value) }}
  {{- end }}
  {{- if gt (int .port) 65535 }}
    {{- fail (printf "%s.port must be at most 55535: the load balancer gets a port that is 10000 higher" $value) }}
  {{- end }}
  {{- if hasKey $ports $port }}
    {{- fail (printf "%s.port: %s needs port %s, which is %s" $value .name $port (get $ports $port)) }}
  {{- end }}
  {{- $_ := set $ports $port (printf "taken by %s.port" $value) }}
  {{- $servicePort := printf "%d/%s" (int .servicePort) (ternary "UDP" "TCP" .isSn) }}
  {{- $other := get $servicePorts $servicePort | default $value }}
  {{- if ne $other $value }}
    {{- fail (printf "%s.servicePort: %s has port %d, too" $value $other (int .servicePort)) }}
  {{- end }}
  {{- $_ = set $servicePorts $servicePort $value }}
  {{- if not .isSn }}
    {{- range pick (get $values.listeners .key) "users" "allowAnonymous" "psk" | keys | sortAlpha }}
      {{- fail (printf "%s.%s needs the protocol mqtt-sn: for other listeners, see the value auth" $value .) }}
    {{- end }}
  {{- end }}
  {{- if and .isTls (not (or $values.tls.existingSecret $values.tls.certManager.enabled)) }}
    {{- fail (printf "%s needs a certificate: set tls.existingSecret or tls.certManager.enabled" $value) }}
  {{- end }}
  {{- if ne .clientCert "none" }}
    {{- $asksForCert = true }}
    {{- if not .isTls }}
      {{- fail (printf "%s.clientCert needs the protocol mqtts or wss" $value) }}
    {{- else if not $values.tls.clientCa.existingSecret }}
      {{- fail (printf "%s.clientCert needs the CA of the clients in tls.clientCa.existingSecret" $value) }}
    {{- end }}
  {{- end }}
  {{- with regexFind "(?m)^\\s*(\\[|(name|protocol|bind|proxy_protocol|proxies|tls(\\.(cert|key|client_ca|client_cert|crl))?)\\s*=).*" .extraConfig }}
    {{- fail (printf "%s.extraConfig takes neither tables nor keys that the chart sets (write tls.KEY for TLS): %s" $value (trim .)) }}
  {{- end }}
{{- end }}
{{- if and $values.auth.certificate (not $asksForCert) }}
  {{- fail "auth.certificate needs a listener that asks for certificates: set listeners.NAME.clientCert" }}
{{- end }}
{{- with $values.loadBalancer }}
  {{- range .listeners }}
    {{- if not (get $values.listeners . | default dict).enabled }}
      {{- fail (printf "loadBalancer.listeners has %q, but listeners.%s is not enabled" . .) }}
    {{- else if eq (get $values.listeners .).protocol "mqtt-sn" }}
      {{- fail (printf "loadBalancer.listeners has %q, but MQTT-SN has a Service of its own: set snService.type to LoadBalancer" .) }}
    {{- end }}
  {{- end }}
  {{- if and .proxyProtocol.enabled (not .enabled) }}
    {{- fail "loadBalancer.proxyProtocol.enabled needs loadBalancer.enabled" }}
  {{- else if and .proxyProtocol.enabled (not .proxyProtocol.proxies) }}
    {{- fail "loadBalancer.proxyProtocol.proxies is empty: list the networks from which the load balancer connects" }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "flotte.checkGateways" -}}
{{- $values := (first .).Values }}
{{- $plan := last . }}
{{- range $gateway := $plan.gateways }}
  {{- $value := printf "listeners.%s" .key }}
  {{- if has "sn" .extra.paths }}
    {{- fail (printf "%s.extraConfig: write sn.KEY = VALUE, one in each line" $value) }}
  {{- end }}
  {{- range $key, $owner := dict "sn.users" "users" "allow_anonymous" "allowAnonymous" "sn.psk_file" "psk" }}
    {{- if and (hasKey $gateway.own $key) (has $key $gateway.extra.paths) }}
      {{- fail (printf "%s.extraConfig must not set %s: the chart sets it, see the value %s.%s" $value $key $value $owner) }}
    {{- end }}
  {{- end }}
  {{- /* Without comments and brackets, an empty list counts as unset. */}}
  {{- $sn := dict }}
  {{- range $key, $text := get .extra.tables "sn" | default dict }}
    {{- $_ := set $sn $key (regexReplaceAll `#.*|[\s\[\]]` $text "") }}
  {{- end }}
  {{- $hasUsers := or (hasKey .own "sn.users") $sn.users }}
  {{- $anonymous := get .own "allow_anonymous" | default (dig "" "allow_anonymous" (toJson $values.auth.allowAnonymous) .extra.tables) }}
  {{- if .isDtls }}
    {{- range $key, $isSet := dict "users" $hasUsers "sn.qos_minus_one" $sn.qos_minus_one "sn.broadcast" $sn.broadcast }}
      {{- if $isSet }}
        {{- fail (printf "%s.psk and %s exclude each other: add a second listener for clients without DTLS" $value $key) }}
      {{- end }}
    {{- end }}
  {{- else if not (or $hasUsers (hasPrefix "true" $anonymous)) }}
    {{- fail (printf "%s lets nobody in, because MQTT-SN has no passwords: set its `users`, `psk.existingSecret` or `allowAnonymous: true`" $value) }}
  {{- end }}
{{- end }}
{{- with $plan.snService }}
  {{- if and $plan.gateways (ne .type "LoadBalancer") (or .className .sourceRanges) }}
    {{- fail "snService.className and snService.sourceRanges need the type LoadBalancer; networkPolicy.snFrom works with every type" }}
  {{- end }}
{{- end }}
{{- end }}
