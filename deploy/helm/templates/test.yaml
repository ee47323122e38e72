{{- /* `helm test`: for each listener, `flotte verify` publishes through every node, and subscribers at all nodes must get everything. */}}
{{- $plan := include "flotte.plan" . | fromJson }}
{{- $name := include "flotte.name" . }}
{{- $test := .Values.test }}
{{- $user := $test.username }}
{{- $secret := ternary $test.existingSecret (printf "%s-test" $name) (empty $test.password) }}
{{- if and (not $user) $plan.hooks.firstUser }}
{{- $user = .Values.auth.firstUser }}
{{- $secret = $plan.hooks.firstUser }}
{{- end }}
{{- with $test.password }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "flotte.metadata" (list $ "-test") | nindent 2 }}
data:
  password: {{ b64enc . | quote }}
{{- end }}

{{- /* Without a client certificate the test leaves out listeners that require one, unless no other is left. */}}
{{- $direct := list }}
{{- $open := list }}
{{- range $plan.listeners }}
{{- if not .isProxied }}
{{- $direct = append $direct . }}
{{- if or $test.clientCertSecret (ne .clientCert "required") }}
{{- $open = append $open . }}
{{- end }}
{{- end }}
{{- end }}
{{- range $listener := $open | default $direct }}
{{- $hasCert := and $test.clientCertSecret (ne .clientCert "none") }}
---
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-test-{{ .name }}
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- merge (include "flotte.jobSelector" (list $ "test") | fromYaml) $.Values.jobs.podLabels | toYaml | nindent 4 }}
  annotations:
    {{- merge (dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation") $.Values.jobs.podAnnotations | toYaml | nindent 4 }}
spec:
  restartPolicy: Never
  activeDeadlineSeconds: 180
  automountServiceAccountToken: false
  {{- include "flotte.pod" $ | nindent 2 }}
  containers:
    - name: verify
      {{- include "flotte.container" $ | nindent 6 }}
      args:
        - verify
        - --duration=3
        - --rate=10
        - --publishers={{ int $plan.size }}
        - --subscribers={{ int $plan.size }}
        - {{ printf "--topic=%s" $test.topic | quote }}
        {{- with $user }}
        - {{ printf "--username=%s" . | quote }}
        {{- end }}
        {{- if has .protocol (list "ws" "wss") }}
        - --ws
        {{- end }}
        {{- if .isTls }}
        # The certificate has the name that clients use, not those of the pods.
        - --insecure
        {{- end }}
        {{- if $hasCert }}
        - --cert=/etc/flotte/client/tls.crt
        - --key=/etc/flotte/client/tls.key
        {{- end }}
        {{- range until (int $plan.size) }}
        - {{ $name }}-{{ . }}.{{ include "flotte.headless" $ }}:{{ int $listener.port }}
        {{- end }}
      {{- with $secret }}
      env:
        - name: FLOTTE_PASSWORD
          valueFrom:
            secretKeyRef:
              name: {{ quote . }}
              key: password
      {{- end }}
      resources:
        {{- toYaml $.Values.jobs.resources | nindent 8 }}
  {{- if $hasCert }}
      volumeMounts:
        - name: client
          mountPath: /etc/flotte/client
          readOnly: true
  volumes:
    - name: client
      secret:
        secretName: {{ quote $test.clientCertSecret }}
        defaultMode: 288 # 0440
  {{- end }}
{{- end }}
