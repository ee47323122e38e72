{{- define "flotte.dnsEgress" -}}
- ports:
    - {port: 53, protocol: UDP}
    - {port: 53, protocol: TCP}
    # OpenShift
    - {port: 5353, protocol: UDP}
    - {port: 5353, protocol: TCP}
{{- end }}
{{- $policy := .Values.networkPolicy }}
{{- if $policy.enabled }}
{{- $plan := include "flotte.plan" . | fromJson }}
{{- $nodes := dict "podSelector" (dict "matchLabels" (include "flotte.selector" . | fromYaml)) }}
{{- $tests := dict "podSelector" (dict "matchLabels" (include "flotte.jobSelector" (list . "test") | fromYaml)) }}
{{- $direct := list }}
{{- $proxied := list }}
{{- range $plan.listeners }}
{{- if .isProxied }}
{{- $proxied = append $proxied (dict "port" .name "protocol" "TCP") }}
{{- else }}
{{- $direct = append $direct (dict "port" .name "protocol" "TCP") }}
{{- end }}
{{- end -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "flotte.metadata" (list . "") | nindent 2 }}
spec:
  {{- toYaml $nodes | nindent 2 }}
  policyTypes:
    - Ingress
    {{- if $policy.egress.enabled }}
    - Egress
    {{- end }}
  ingress:
    - ports:
        {{- toYaml $direct | nindent 8 }}
      {{- with $policy.clientsFrom }}
      from:
        {{- append . $tests | toYaml | nindent 8 }}
      {{- end }}
    {{- with $proxied }}
    # The node itself closes connections that do not come from a proxy.
    - ports:
        {{- toYaml . | nindent 8 }}
    {{- end }}
    {{- with $plan.gateways }}
    - ports:
        {{- range . }}
        - {port: {{ quote .name }}, protocol: UDP}
        {{- end }}
      {{- with $policy.snFrom | default $policy.clientsFrom }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- end }}
    # Probes come from the pod's host, which no policy blocks.
    - ports:
        - {port: admin, protocol: TCP}
      from:
        {{- $policy.adminFrom | default (list (dict "namespaceSelector" dict)) | toYaml | nindent 8 }}
    - ports:
        - {port: cluster, protocol: TCP}
      from:
        {{- list $nodes | toYaml | nindent 8 }}
    {{- with $policy.extraIngress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- if $policy.egress.enabled }}
  egress:
    {{- include "flotte.dnsEgress" . | nindent 4 }}
    - ports:
        - {port: 7883, protocol: TCP}
      to:
        {{- list $nodes | toYaml | nindent 8 }}
    {{- with $policy.egress.rules }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
---
# Lets `helm test` work in a namespace that denies all traffic by default.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "flotte.metadata" (list . "-test") | nindent 2 }}
spec:
  {{- toYaml $tests | nindent 2 }}
  policyTypes:
    - Egress
  egress:
    {{- include "flotte.dnsEgress" . | nindent 4 }}
    - to:
        {{- list $nodes | toYaml | nindent 8 }}
  {{- end }}
{{- end }}
