{{/* flotte.toml. Takes (list $ REPLICAS). Values in $tables are TOML text; JSON strings, numbers and lists are valid TOML. */}}
{{- define "flotte.config" -}}
{{- $root := first . }}
{{- $replicas := last . | int }}
{{- $values := $root.Values }}
{{- $plan := include "flotte.plan" $root | fromJson }}
{{- $name := include "flotte.name" $root }}
{{- $headless := include "flotte.headless" $root }}

{{- /* All pods together found the cluster. So pods that are added later can never found a second one. */}}
{{- $join := list }}
{{- range until $replicas }}
  {{- $join = append $join (printf "%s-%d.%s:7883" $name . $headless) }}
{{- end }}
{{- $cluster := dict "bind" (printf "%s:7883" $values.bindAddress) "join" $join "bootstrap_expect" $replicas "drain_timeout_s" 10 }}
{{- if or (eq $replicas 1) $plan.autoscaler }}
  {{- /* A new pod may read this file although it is not in it. It must not take itself for a founder. */}}
  {{- $founders := list }}
  {{- range until $replicas }}
    {{- $founders = append $founders (printf "%s-%d" $name .) }}
  {{- end }}
  {{- $_ := set $cluster "founders" $founders }}
{{- end }}
{{- /* Only the founding node reads this key. */}}
{{- if and $replicas (gt (int $plan.groups) 8) }}
  {{- $_ := set $cluster "session_groups" (int $plan.groups) }}
{{- end }}
{{- if $plan.autoscaler }}
  {{- $_ := set $cluster "rebalance_after_join" true }}
{{- end }}
{{- if $values.scaleIn.enabled }}
  {{- $_ := set $cluster "rejoin" true }}
{{- end }}
{{- if or $values.nodeTls.allowPlain (not $values.nodeTls.enabled) }}
  {{- $_ := set $cluster "insecure" true }}
{{- end }}
{{- $admin := dict "bind" (printf "%s:8080" $values.bindAddress) }}
{{- $own := dict "node" (dict "data_dir" "/data") "cluster" $cluster "admin" $admin "log" (dict "format" "json") }}
{{- $_ := set $own "auth" (dict "allow_anonymous" $values.auth.allowAnonymous) }}
{{- with $values.nodeTls }}
  {{- if .enabled }}
    {{- $names := .names | default (list (ternary (include "flotte.nodeDnsName" $root) "flotte-node" .certManager.enabled)) }}
    {{- $ca := printf "/etc/flotte/%s/ca.crt" (ternary "node-tls" "node-ca" (empty .caConfigMap)) }}
    {{- $_ = set $own "cluster.tls" (dict "cert" "/etc/flotte/node-tls/tls.crt" "key" "/etc/flotte/node-tls/tls.key" "ca" $ca "names" $names) }}
  {{- end }}
{{- end }}
{{- if $plan.secrets.passwords }}
  {{- $key := ternary "passwords" $values.auth.key (empty $values.auth.existingSecret) }}
  {{- $_ = set $own "auth.password-file" (dict "file" (printf "/etc/flotte/auth/%s" $key)) }}
{{- end }}
{{- if and $values.auth.cluster (not (has "auth.cluster" $plan.extra.paths)) }}
  {{- $_ = set $own "auth.cluster" dict }}
{{- end }}
{{- if and $values.auth.certificate (not (has "auth.certificate" $plan.extra.paths)) }}
  {{- $_ = set $own "auth.certificate" dict }}
{{- end }}
{{- if $plan.secrets.rules }}
  {{- $_ = set $own "acl" (dict "file" (printf "/etc/flotte/rules/%s" $values.acl.key) "format" $values.acl.format) }}
{{- end }}
{{- if $plan.secrets.tokens }}
  {{- $_ = set $admin "tokens_file" (printf "/etc/flotte/tokens/%s" $values.admin.tokens.key) }}
{{- end }}
{{- if $plan.secrets.sinks }}
  {{- $_ = set $own "sinks" (dict "secrets_dir" "/etc/flotte/sinks") }}
{{- end }}
{{- if hasKey $plan.secrets "admin-tls" }}
  {{- $_ = set $own "admin.tls" (dict "cert" "/etc/flotte/admin-tls/tls.crt" "key" "/etc/flotte/admin-tls/tls.key") }}
{{- end }}

{{- /* The key of a listener would hide the user's mqtt.server_reference. */}}
{{- $refersToService := and $values.service.serverReference (not (has "mqtt.server_reference" $plan.extra.paths)) }}
{{- range $values.extraEnv }}
  {{- $refersToService = and $refersToService (ne .name "FLOTTE_MQTT__SERVER_REFERENCE") }}
{{- end }}

{{- $tables := $plan.extra.tables }}
{{- range $table, $keys := $own }}
  {{- $merged := get $tables $table | default dict }}
  {{- range $key, $value := $keys }}
    {{- $_ = set $merged $key (get $merged $key | default (toJson $value)) }}
  {{- end }}
  {{- $_ = set $tables $table $merged }}
{{- end -}}

# The name and the address of each node come from the environment.
{{- range $table, $keys := $tables }}

[{{ $table }}]
{{- range $key, $value := $keys }}
{{ $key }} = {{ $value }}
{{- end }}
{{- end }}
{{- range concat $plan.listeners $plan.gateways }}

[[listener]]
name = "{{ .name }}"
protocol = "{{ .protocol }}"
bind = "{{ $values.bindAddress }}:{{ int .port }}"
{{- if .isTls }}
tls.cert = "/etc/flotte/tls/tls.crt"
tls.key = "/etc/flotte/tls/tls.key"
{{- end }}
{{- if ne .clientCert "none" }}
tls.client_cert = "{{ .clientCert }}"
tls.client_ca = "/etc/flotte/client-ca/{{ $values.tls.clientCa.key }}"
{{- with $values.tls.clientCa.crlKey }}
tls.crl = "/etc/flotte/client-ca/{{ . }}"
{{- end }}
{{- end }}
{{- if .isProxied }}
proxy_protocol = true
proxies = {{ toJson $values.loadBalancer.proxyProtocol.proxies }}
{{- end }}
{{- range $key, $value := .own }}
{{ $key }} = {{ $value }}
{{- end }}
{{- if or .isSn (regexMatch "(?m)^\\s*server_reference\\s*=" .extraConfig) }}
{{- else if and .isBalanced $values.loadBalancer.host }}
server_reference = "{{ $values.loadBalancer.host }}:{{ int .servicePort }}"
{{- else if and $refersToService (not .isProxied) }}
server_reference = "{{ $name }}.{{ $root.Release.Namespace }}.svc:{{ int .servicePort }}"
{{- end }}
{{- with .extraConfig }}
{{ replace "\r" "" . | trim }}
{{- end }}
{{- end }}
{{- range $plan.extra.arrays }}
{{ . }}
{{- end }}
{{- end }}
