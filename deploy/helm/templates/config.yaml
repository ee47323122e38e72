apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "flotte.metadata" (list . "-config") | nindent 2 }}
data:
  flotte.toml: |
    {{- include "flotte.config" (list . .Values.replicas) | nindent 4 }}
  {{- range include "flotte.declared" . | fromJson }}
  {{ include "flotte.declaredFile" . }}: {{ quote . }}
  {{- end }}
{{- with .Values.auth.users }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "flotte.metadata" (list $ "-users") | nindent 2 }}
data:
  {{- $lines := "" }}
  {{- range $user, $hash := . }}
  {{- $lines = printf "%s%s:%s\n" $lines $user $hash }}
  {{- end }}
  passwords: {{ b64enc $lines | quote }}
{{- end }}
{{- with .Values.acl.rules }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "flotte.metadata" (list $ "-rules") | nindent 2 }}
data:
  {{ quote $.Values.acl.key }}: {{ b64enc . | quote }}
{{- end }}
