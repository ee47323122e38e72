{{- /* The right of the init container that finds the zone. It ends at the namespace. */ -}}
{{- if eq (include "flotte.plan" . | fromJson).zoneSource "endpoints" }}
{{- if not .Values.serviceAccountName }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "flotte.metadata" (list . "-zone") | nindent 2 }}
automountServiceAccountToken: false
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "flotte.metadata" (list . "-zone") | nindent 2 }}
rules:
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "flotte.metadata" (list . "-zone") | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "flotte.name" . }}-zone
subjects:
  - kind: ServiceAccount
    name: {{ include "flotte.account" . | quote }}
    namespace: {{ quote .Release.Namespace }}
{{- end }}
