apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "flotte.metadata" (list . "-config") | nindent 2 }}
data:
  flotte.toml: |
    {{- include "flotte.config" (list . .Values.replicas) | nindent 4 }}
  {{- $files := dict }}
  {{- range append (values ((.Values.sinks).declared | default dict)) .Values.declared | compact }}
  {{- $_ := set $files (include "flotte.declaredFile" (toRawJson .)) (toRawJson .) }}
  {{- end }}
  {{- with include "flotte.declared" . }}
  {{- $_ := set $files (include "flotte.declaredFile" .) . }}
  {{- end }}
  {{- range $file, $content := $files }}
  {{ $file }}: {{ quote $content }}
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
