{{- $plan := include "flotte.plan" . | fromJson }}
{{- $name := include "flotte.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $headless := include "flotte.headless" . }}
{{- $wanted := list }}
{{- with .Values.nodeTls }}
{{- if and .enabled .certManager.enabled }}
{{- $names := list (include "flotte.nodeDnsName" $) }}
{{- $wanted = append $wanted (dict "volume" "node-tls" "given" .certManager "names" $names "usages" (list "client auth")) }}
{{- end }}
{{- end }}
{{- if and $plan.secrets.tls .Values.tls.certManager.enabled }}
{{- $names := list $name (printf "%s.%s" $name $namespace) (printf "%s.%s.svc" $name $namespace) "localhost" .Values.loadBalancer.host }}
{{- $wanted = append $wanted (dict "volume" "tls" "given" .Values.tls.certManager "names" (compact $names) "usages" list) }}
{{- end }}
{{- if .Values.admin.tls.certManager.enabled }}
{{- $service := printf "%s.%s.svc" $headless $namespace }}
{{- $names := list $service $headless (printf "*.%s" $service) "localhost" }}
{{- $wanted = append $wanted (dict "volume" "admin-tls" "given" .Values.admin.tls.certManager "names" $names "usages" list) }}
{{- end }}

{{- $needsCa := false }}
{{- range $wanted }}
{{- $needsCa = or $needsCa (empty .given.issuerRef) }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "flotte.metadata" (list $ (printf "-%s" .volume)) | nindent 2 }}
spec:
  secretName: {{ get $plan.secrets .volume }}
  dnsNames: {{ .given.dnsNames | default .names | toJson }}
  usages: {{ concat (list "digital signature" "server auth") .usages | toJson }}
  privateKey:
    algorithm: ECDSA
    size: 256
    rotationPolicy: Always
  issuerRef: {{ .given.issuerRef | default (dict "kind" "Issuer" "name" (printf "%s-ca" $name)) | toJson }}
{{- end }}
{{- if $needsCa }}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "flotte.metadata" (list . "-self-signed") | nindent 2 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "flotte.metadata" (list . "-ca") | nindent 2 }}
spec:
  isCA: true
  commonName: {{ $name }} CA
  secretName: {{ $name }}-ca
  duration: 87600h0m0s
  privateKey:
    algorithm: ECDSA
    size: 256
    # A renewed CA keeps its key, so certificates from before and after the renewal trust each other.
    rotationPolicy: Never
  issuerRef:
    kind: Issuer
    name: {{ $name }}-self-signed
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "flotte.metadata" (list . "-ca") | nindent 2 }}
spec:
  ca:
    secretName: {{ $name }}-ca
{{- end }}
