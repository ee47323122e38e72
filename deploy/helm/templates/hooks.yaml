{{- /* Takes (list $ HOOK WEIGHT). A hook that has failed stays until the next attempt, so that its log can be read. */}}
{{- define "flotte.hookMetadata" -}}
{{- $hook := index . 1 -}}
{{ include "flotte.metadata" (list (first .) (printf "-%s" $hook.name)) }}
annotations:
  helm.sh/hook: {{ $hook.events }}
  helm.sh/hook-weight: {{ last . | quote }}
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}
{{- $plan := include "flotte.plan" . | fromJson }}
{{- $name := include "flotte.name" . }}
{{- $hooks := list }}

{{- /* These hooks can neither read nor change a Secret. Kubernetes cannot limit `create` to a name. */}}
{{- $creates := dict "events" "pre-install,pre-upgrade,pre-rollback" "retries" 2 "seconds" 240 }}
{{- $_ := set $creates "rules" (list (dict "apiGroups" (list "") "resources" (list "secrets") "verbs" (list "create"))) }}
{{- with $plan.hooks.nodeCerts }}
{{- $args := list . "--days" (toString (int $.Values.nodeTls.days)) }}
{{- $hooks = append $hooks (merge (dict "name" "node-certs" "args" $args) $creates) }}
{{- end }}
{{- with $plan.hooks.firstUser }}
{{- $hooks = append $hooks (merge (dict "name" "first-user" "args" (list . $.Values.auth.firstUser)) $creates) }}
{{- end }}

{{- if .Values.scaleIn.enabled }}
{{- $staying := list }}
{{- range until (int $plan.size) }}
{{- $staying = append $staying (printf "%s-%d" $name .) }}
{{- end }}
{{- $rules := list
  (dict "apiGroups" (list "apps") "resources" (list "statefulsets" "statefulsets/scale") "resourceNames" (list $name) "verbs" (list "get"))
  (dict "apiGroups" (list "") "resources" (list "pods/exec") "resourceNames" $staying "verbs" (list "get" "create")) }}
{{- $seconds := int .Values.scaleIn.timeoutSeconds }}
{{- $args := list $name "--replicas" (toString (int $plan.size)) "--timeout" (toString $seconds) }}
{{- if $plan.autoscaler }}
{{- $args = append $args "--autoscaled" }}
{{- end }}
{{- $hook := dict "name" "scale" "events" "pre-upgrade,pre-rollback" "retries" 0 "seconds" (add $seconds 120) "args" $args "rules" $rules }}
{{- $hooks = append $hooks $hook }}
{{- end }}

{{- with include "flotte.declared" . }}
{{- /* A rollout reaches this pod last. Once it has the Secret of the sinks, all pods have. */}}
{{- $pod := printf "%s-0" $name }}
{{- $rules := list (dict "apiGroups" (list "") "resources" (list "pods/exec") "resourceNames" (list $pod) "verbs" (list "get" "create")) }}
{{- $seconds := ($.Values.sinks).timeoutSeconds | default 240 | int }}
{{- $args := list $pod "--timeout" (toString $seconds) }}
{{- range $sink, $settings := ($.Values.sinks).declared }}
{{- $args = append $args (printf "--set=%s=/etc/flotte/config/%s" $sink (include "flotte.declaredFile" (toRawJson $settings))) }}
{{- end }}
{{- if not (regexMatch `^v?0\.[1-5](\.|$)` $.Values.image.tag) }}
{{- $args = append $args (printf "--apply=/etc/flotte/config/%s" (include "flotte.declaredFile" .)) }}
{{- end }}
{{- if and $.Values.declared ($.Values.sinks).declared }}
{{- $args = append $args (printf "--apply=/etc/flotte/config/%s" (include "flotte.declaredFile" (toRawJson $.Values.declared))) }}
{{- end }}
{{- $hook := dict "name" "sinks" "events" "post-install,post-upgrade,post-rollback" "retries" 0 "seconds" (add $seconds 120) "args" $args "rules" $rules }}
{{- $hooks = append $hooks $hook }}
{{- end }}

{{- range $hooks }}
{{- $labels := include "flotte.jobSelector" (list $ "hook") | fromYaml }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "flotte.hookMetadata" (list $ . "-1") | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "flotte.hookMetadata" (list $ . "-1") | nindent 2 }}
rules:
  {{- toYaml .rules | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "flotte.hookMetadata" (list $ . "0") | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}-{{ .name }}
subjects:
  - kind: ServiceAccount
    name: {{ $name }}-{{ .name }}
    namespace: {{ quote $.Release.Namespace }}
{{- if $.Values.networkPolicy.egress.enabled }}
---
# Lets the hook reach the Kubernetes API, whose address and port differ from cluster to cluster.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "flotte.hookMetadata" (list $ . "0") | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- toYaml $labels | nindent 6 }}
  policyTypes:
    - Egress
  egress:
    - {}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "flotte.hookMetadata" (list $ . "1") | nindent 2 }}
spec:
  backoffLimit: {{ .retries }}
  activeDeadlineSeconds: {{ .seconds }}
  template:
    metadata:
      labels:
        {{- merge $labels $.Values.jobs.podLabels | toYaml | nindent 8 }}
      {{- with $.Values.jobs.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      restartPolicy: Never
      serviceAccountName: {{ $name }}-{{ .name }}
      automountServiceAccountToken: true
      {{- include "flotte.pod" $ | nindent 6 }}
      containers:
        - name: {{ .name }}
          {{- include "flotte.container" $ | nindent 10 }}
          args: {{ concat (list "kubernetes" .name) .args | toJson }}
          {{- if and (eq .name "scale") $plan.placementWarning }}
          env:
            - name: ANTI_AFFINITY_UNSET
              value: "true"
          {{- end }}
          resources:
            {{- toYaml $.Values.jobs.resources | nindent 12 }}
{{- end }}
