{{/*
What follows from the values, as JSON. Every template reads it, so each one also runs the checks.
  extra      extraConfig, see "flotte.parseToml"
  listeners  the enabled listeners over TCP. With the PROXY protocol, each balanced one has a twin for the load balancer alone:
             clients inside Kubernetes send no PROXY header
  gateways   the enabled listeners with mqtt-sn. `own` has the keys that follow from their values, as TOML text
  snService  that value with its defaults, which `helm upgrade --reuse-values` leaves out for a release that never had them
  autoscaler the value autoscaling with its defaults; empty if it is off
  size       the number of pods: `replicas`, or more if the autoscaler has added some
  groups     the number of session groups that the chart founds a cluster with
  zoneSource podLabel, endpoints or none
  hasZones   the chart or the user names zones
  antiAffinity  that value, with its default
  placementWarning  a text if the nodes may share a machine, and no value asks for that
  secrets    the Secrets that the nodes mount, by the name of their volume
  hooks      the Secrets that hooks create
*/}}
{{- define "flotte.plan" -}}
{{- $name := include "flotte.name" . }}
{{- $values := .Values }}
{{- $balancer := $values.loadBalancer }}
{{- $extra := include "flotte.parseToml" (list "extraConfig" $values.extraConfig) | fromJson }}

{{- $listeners := list }}
{{- $gateways := list }}
{{- $secrets := dict }}
{{- range $key, $given := $values.listeners }}
  {{- $isTls := has $given.protocol (list "mqtts" "wss") }}
  {{- $isSn := eq $given.protocol "mqtt-sn" }}
  {{- $listener := dict "key" $key "name" $key "protocol" $given.protocol "port" $given.port "isTls" $isTls "isSn" $isSn }}
  {{- $_ := set $listener "servicePort" ($given.servicePort | default $given.port) }}
  {{- $_ = set $listener "clientCert" ($given.clientCert | default "none") }}
  {{- $_ = set $listener "extraConfig" ($given.extraConfig | default "") }}
  {{- if and $given.enabled $isSn }}
    {{- $own := dict }}
    {{- with $given.users }}
      {{- $entries := list }}
      {{- range . }}
        {{- $entry := printf "network = %s, client = %s, user = %s" (toJson .network) (toJson (.client | default "*")) (toJson .user) }}
        {{- $entries = append $entries (printf "  { %s },\n" $entry) }}
      {{- end }}
      {{- $_ = set $own "sn.users" (printf "[\n%s]" (join "" $entries)) }}
    {{- end }}
    {{- if kindIs "bool" $given.allowAnonymous }}
      {{- $_ = set $own "allow_anonymous" (toJson $given.allowAnonymous) }}
    {{- end }}
    {{- with ($given.psk | default dict).existingSecret }}
      {{- $_ = set $secrets (printf "psk-%s" $key) . }}
      {{- $_ = set $own "sn.psk_file" (printf "/etc/flotte/psk-%s/%s" $key ($given.psk.key | default "keys") | toJson) }}
    {{- end }}
    {{- $more := include "flotte.parseToml" (list (printf "listeners.%s.extraConfig" $key) $listener.extraConfig) | fromJson }}
    {{- $_ = set $listener "isDtls" (or (hasKey $own "sn.psk_file") (has "sn.psk_file" $more.paths)) }}
    {{- $gateways = append $gateways (merge $listener (dict "own" $own "extra" $more)) }}
  {{- else if $given.enabled }}
    {{- $isBalanced := and $balancer.enabled (or (empty $balancer.listeners) (has $key $balancer.listeners)) }}
    {{- $listeners = append $listeners $listener }}
    {{- if and $isBalanced $balancer.proxyProtocol.enabled }}
      {{- $twin := dict "name" (printf "lb-%s" $key) "port" (add $given.port 10000) "isProxied" true "isBalanced" true }}
      {{- $listeners = append $listeners (merge $twin $listener) }}
    {{- else }}
      {{- $_ = set $listener "isBalanced" $isBalanced }}
    {{- end }}
    {{- if $isTls }}
      {{- $_ = set $secrets "tls" ($values.tls.existingSecret | default (printf "%s-tls" $name)) }}
    {{- end }}
    {{- if ne $listener.clientCert "none" }}
      {{- $_ = set $secrets "client-ca" $values.tls.clientCa.existingSecret }}
    {{- end }}
  {{- end }}
{{- end }}

{{- $hooks := dict }}
{{- $auth := $values.auth }}
{{- $hasMethod := or $auth.cluster $auth.certificate $auth.allowAnonymous }}
{{- range $extra.paths }}
  {{- $hasMethod = or $hasMethod (regexMatch "^auth\\.(jwt|http|certificate|cluster|password-file)(\\.|$)" .) }}
{{- end }}
{{- range $values.extraEnv }}
  {{- $hasMethod = or $hasMethod (regexMatch "^FLOTTE_AUTH__(JWT|HTTP|PASSWORD_FILE)__" .name) }}
{{- end }}
{{- if or $auth.existingSecret $auth.users }}
  {{- $_ := set $secrets "passwords" ($auth.existingSecret | default (printf "%s-users" $name)) }}
{{- else if not $hasMethod }}
  {{- $_ := set $secrets "passwords" (printf "%s-first-user" $name) }}
  {{- $_ = set $hooks "firstUser" $secrets.passwords }}
{{- end }}

{{- if or $values.acl.existingSecret $values.acl.rules }}
  {{- $_ := set $secrets "rules" ($values.acl.existingSecret | default (printf "%s-rules" $name)) }}
{{- end }}

{{- with $values.nodeTls }}
  {{- if not .enabled }}
  {{- else if or .existingSecret .certManager.enabled }}
    {{- $_ := set $secrets "node-tls" (.existingSecret | default (printf "%s-node-cert" $name)) }}
  {{- else }}
    {{- $_ := set $secrets "node-tls" (printf "%s-node-tls" $name) }}
    {{- $_ = set $hooks "nodeCerts" (get $secrets "node-tls") }}
  {{- end }}
{{- end }}

{{- with $values.admin }}
  {{- if .tokens.existingSecret }}
    {{- $_ := set $secrets "tokens" .tokens.existingSecret }}
  {{- end }}
  {{- if or .tls.existingSecret .tls.certManager.enabled }}
    {{- $_ := set $secrets "admin-tls" (.tls.existingSecret | default (printf "%s-admin-tls" $name)) }}
  {{- end }}
{{- end }}

{{- with ($values.sinks).existingSecret }}
  {{- $_ := set $secrets "sinks" . }}
{{- end }}

{{- $snService := dict "type" "ClusterIP" "externalTrafficPolicy" "Local" "affinitySeconds" 86400 }}
{{- $snService = mergeOverwrite $snService ($values.snService | default dict) }}

{{- $autoscaler := dict }}
{{- if ($values.autoscaling).enabled }}
  {{- $autoscaler = merge dict $values.autoscaling (dict "maxReplicas" 12 "cpuPercent" 70) }}
{{- end }}
{{- $size := int $values.replicas }}
{{- /* 8 is the default of a node. */}}
{{- $groups := max 8 $size ($values.growsTo | default 12 | int) }}

{{- /* The pods as they run before an upgrade. To grow the volumes, one deletes the set and keeps its pods. */}}
{{- $running := dict }}
{{- if .Release.IsUpgrade }}
  {{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
  {{- $running = (or ($set.spec).template (lookup "v1" "Pod" .Release.Namespace (print $name "-0"))).spec | default dict }}
  {{- if and $autoscaler $set }}
    {{- $size = max $size ($set.spec.replicas | default 0) }}
  {{- else if $autoscaler }}
    {{- range (lookup "v1" "Pod" .Release.Namespace "").items }}
      {{- if regexMatch (printf "^%s-[0-9]+$" $name) .metadata.name }}
        {{- $size = max $size (trimPrefix (print $name "-") .metadata.name | atoi | add1) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- range $running.containers }}
  {{- if and (eq .name "flotte") (eq $values.image.repository "flotte") (not (regexMatch "^flotte[:@]" .image)) }}
    {{- fail (printf "image.repository is not set, but the pods run %s: pass the values of the install again" .image) }}
  {{- end }}
{{- end }}

{{- $isApart := (($running.affinity).podAntiAffinity).requiredDuringSchedulingIgnoredDuringExecution }}
{{- $antiAffinity := $values.antiAffinity | default (ternary "spread" "required" (empty $isApart)) }}
{{- range $values.topologySpreadConstraints }}
  {{- if and (eq $antiAffinity "spread") (eq .topologyKey "kubernetes.io/hostname") (eq .whenUnsatisfiable "DoNotSchedule") }}
    {{- $antiAffinity = "none" }}
  {{- end }}
{{- end }}
{{- $placementWarning := "" }}
{{- if hasKey $values.affinity "podAntiAffinity" }}
  {{- $antiAffinity = "none" }}
{{- else if not (or $values.antiAffinity $isApart) }}
  {{- $placementWarning = "antiAffinity is not set, so nodes may share a machine, also after a drain. In production, set it to required." }}
{{- end }}

{{- $zoneSource := ($values.zones | default dict).source }}
{{- if not $zoneSource }}
  {{- $zoneSource = "auto" }}
  {{- /* An upgrade does not switch zones on: they change the service account, and a scale-in that costs a zone is refused. */}}
  {{- with $running }}
    {{- $zoneSource = ternary "auto" "none" (regexMatch "FLOTTE_NODE__ZONE|--zone-file" (toJson .containers)) }}
  {{- end }}
{{- end }}
{{- if eq $zoneSource "auto" }}
  {{- $zoneSource = ternary "podLabel" "endpoints" (semverCompare ">=1.35.0-0" .Capabilities.KubeVersion.Version) }}
  {{- /* The images before 0.4.0 know no zones, and would not start. */}}
  {{- if regexMatch `^v?0\.[123](\.|$)` $values.image.tag }}
    {{- $zoneSource = "none" }}
  {{- end }}
{{- end }}
{{- $namesZone := has "node.zone" $extra.paths }}
{{- range $values.extraEnv }}
  {{- $namesZone = or $namesZone (eq .name "FLOTTE_NODE__ZONE") }}
{{- end }}

{{- $plan := dict "extra" $extra "listeners" $listeners "gateways" $gateways "snService" $snService "secrets" $secrets "hooks" $hooks }}
{{- $_ := merge $plan (dict "autoscaler" $autoscaler "size" $size "groups" $groups) }}
{{- /* A zone that the user names must not be overridden. */}}
{{- $_ = set $plan "zoneSource" (ternary "none" $zoneSource $namesZone) }}
{{- $_ = set $plan "antiAffinity" $antiAffinity }}
{{- $_ = set $plan "placementWarning" $placementWarning }}
{{- $_ = set $plan "hasZones" (or $namesZone (ne $zoneSource "none")) }}
{{- $_ = include "flotte.check" (list . $plan) }}
{{- toJson $plan }}
{{- end }}
