{{/* Names, labels, and the parts that all pods share. */}}

{{/* Kubernetes appends 11 characters to the name of a StatefulSet, in a label of at most 63. */}}
{{- define "flotte.name" -}}
{{- $own := ternary .Release.Name (printf "%s-flotte" .Release.Name) (contains "flotte" .Release.Name) }}
{{- .Values.fullnameOverride | default $own | trunc 52 | trimSuffix "-" }}
{{- end }}

{{- define "flotte.headless" -}}
{{ include "flotte.name" . }}-headless
{{- end }}

{{/* The service account of the nodes. Empty: the default of the namespace. */}}
{{- define "flotte.account" -}}
{{- $searchesZone := eq (include "flotte.plan" . | fromJson).zoneSource "endpoints" }}
{{- .Values.serviceAccountName | default (ternary (printf "%s-zone" (include "flotte.name" .)) "" $searchesZone) }}
{{- end }}

{{/* The alternative name in the node certificate from cert-manager. The issuer may also sign for other releases. */}}
{{- define "flotte.nodeDnsName" -}}
node.{{ include "flotte.name" . }}.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The file for `flotte ctl apply`. It is empty if nothing is declared. */}}
{{- define "flotte.declared" -}}
{{- $all := deepCopy (.Values.declared | default dict) }}
{{- with (.Values.sinks).declared }}
{{- $_ := set $all "sinks" . }}
{{- end }}
{{- with $all }}{{ toRawJson . }}{{ end }}
{{- end }}

{{/* Takes the content. A pod sees a changed ConfigMap late, so the hash keeps the hook from applying former settings. */}}
{{- define "flotte.declaredFile" -}}
declared-{{ sha256sum . | trunc 16 }}.json
{{- end }}

{{- define "flotte.selector" -}}
app.kubernetes.io/name: flotte
{{- if .Values.instanceLabel }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}
{{- end }}

{{/* Labels without a version: those of volume claims cannot change, and those of pods would restart them. */}}
{{- define "flotte.stableLabels" -}}
{{ include "flotte.selector" . }}
app.kubernetes.io/part-of: flotte
{{- end }}

{{/* Takes (list $ NAME_SUFFIX), and optionally more labels and another namespace. */}}
{{- define "flotte.metadata" -}}
{{- $root := first . }}
{{- $given := concat . (list nil nil) }}
{{- $labels := include "flotte.stableLabels" $root | fromYaml }}
{{- $_ := set $labels "app.kubernetes.io/managed-by" $root.Release.Service }}
{{- $_ = set $labels "helm.sh/chart" (printf "%s-%s" $root.Chart.Name $root.Chart.Version | replace "+" "_") -}}
name: {{ include "flotte.name" $root }}{{ index . 1 }}
namespace: {{ index $given 3 | default $root.Release.Namespace | quote }}
labels:
  {{- merge $labels (index $given 2 | default dict) | toYaml | nindent 2 }}
{{- end }}

{{/* Takes (list $ hook|test). No Service, budget or policy of the nodes selects these pods. */}}
{{- define "flotte.jobSelector" -}}
app.kubernetes.io/name: flotte-{{ last . }}
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
{{- end }}

{{- define "flotte.container" -}}
{{- $image := .Values.image -}}
{{- if $image.digest -}}
image: "{{ $image.repository }}@{{ $image.digest }}"
{{- else -}}
image: "{{ $image.repository }}:{{ $image.tag | default .Chart.AppVersion }}"
{{- end }}
imagePullPolicy: {{ $image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  {{- toYaml .Values.securityContext | nindent 2 }}
{{- end }}

{{- define "flotte.pod" -}}
{{- /* Service links would add variables such as FLOTTE_PORT, which share the prefix of the broker's settings. */ -}}
enableServiceLinks: false
securityContext:
  {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- range $key := list "nodeSelector" "tolerations" "priorityClassName" }}
{{- with get $.Values $key }}
{{ dict $key . | toYaml }}
{{- end }}
{{- end }}
{{- end }}
