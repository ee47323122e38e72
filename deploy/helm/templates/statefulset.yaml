{{- $plan := include "flotte.plan" . | fromJson }}
{{- $selector := dict "matchLabels" (include "flotte.selector" . | fromYaml) }}
{{- $searchesZone := eq $plan.zoneSource "endpoints" }}
{{- $scheme := ternary "HTTPS" "HTTP" (hasKey $plan.secrets "admin-tls") -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "flotte.metadata" (list . "") | nindent 2 }}
  {{- if or $plan.placementWarning $plan.autoscaler }}
  annotations:
    {{- /* Argo CD shows no notes, but it shows this in its diff. */}}
    {{- with $plan.placementWarning }}
    flotte/warning: {{ quote . }}
    {{- end }}
    {{- /* For the hook of a rollback to a revision without the autoscaler. */}}
    {{- if $plan.autoscaler }}
    flotte/autoscaled: "true"
    {{- end }}
  {{- end }}
spec:
  serviceName: {{ include "flotte.headless" . }}
  {{- /* It is set with an autoscaler, too: an upgrade that drops this field shrinks the set to one pod. */}}
  replicas: {{ int $plan.size }}
  # The first node needs a quorum to become ready. With an ordered start, the second node would never start.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
    # Without this, a deleted pod comes back with the former spec, and an upgrade cannot repair a set that has no ready pod.
    rollingUpdate:
      partition: 0
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: {{ .Values.persistence.whenDeleted }}
    # With Delete, scaling to 0 would delete all data.
    whenScaled: Retain
  selector:
    {{- toYaml $selector | nindent 4 }}
  template:
    metadata:
      labels:
        {{- merge (include "flotte.stableLabels" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      annotations:
        {{- /* A member does not need the keys that depend on the number of replicas, so scaling restarts no pod. */}}
        {{- $annotations := dict "checksum/config" (include "flotte.config" (list . 0) | sha256sum) }}
        {{- $scrape := dict "prometheus.io/scrape" "true" "prometheus.io/port" "8080" "prometheus.io/path" "/metrics" }}
        {{- if eq $scheme "HTTPS" }}
        {{- $_ := set $scrape "prometheus.io/scheme" "https" }}
        {{- end }}
        {{- if $searchesZone }}
        {{- $_ := set $annotations "kubectl.kubernetes.io/default-container" "flotte" }}
        {{- end }}
        {{- merge $annotations .Values.podAnnotations $scrape | toYaml | nindent 8 }}
    spec:
      # On SIGTERM a node drains and tells new clients where to go, so it needs no preStop hook. It stays a member.
      terminationGracePeriodSeconds: {{ int .Values.terminationGracePeriodSeconds }}
      automountServiceAccountToken: false
      {{- with include "flotte.account" . }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      {{- include "flotte.pod" . | nindent 6 }}
      {{- $affinity := deepCopy .Values.affinity }}
      {{- $apart := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
      {{- if eq $plan.antiAffinity "required" }}
      {{- $_ := set $affinity "podAntiAffinity" (dict "requiredDuringSchedulingIgnoredDuringExecution" (list $apart)) }}
      {{- else if eq $plan.antiAffinity "preferred" }}
      {{- $terms := list (dict "weight" 100 "podAffinityTerm" $apart) }}
      {{- $_ := set $affinity "podAntiAffinity" (dict "preferredDuringSchedulingIgnoredDuringExecution" $terms) }}
      {{- end }}
      {{- with $affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- $spread := .Values.topologySpreadConstraints }}
      {{- if eq $plan.antiAffinity "spread" }}
      {{- $even := dict "topologyKey" "kubernetes.io/hostname" "maxSkew" 1 "whenUnsatisfiable" "DoNotSchedule" }}
      {{- /* Without this policy, a tainted or cordoned machine counts as empty, and no other one may get a second pod. */}}
      {{- $spread = append $spread (set $even "nodeTaintsPolicy" "Honor") }}
      {{- end }}
      {{- with $spread }}
      topologySpreadConstraints:
        {{- range . }}
        {{- list (set (deepCopy .) "labelSelector" (.labelSelector | default $selector)) | toYaml | nindent 8 }}
        {{- end }}
      {{- end }}
      {{- if $searchesZone }}
      initContainers:
        - name: zone
          {{- include "flotte.container" . | nindent 10 }}
          args: [kubernetes, zone, {{ include "flotte.headless" . | quote }}, $(MACHINE), /data/zone, --timeout=30]
          env:
            - name: MACHINE
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
          # Those of the node, so that the pod keeps its class of service.
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            # Not an emptyDir: `kubectl drain` and the cluster autoscaler refuse to evict a pod that has one.
            - name: data
              mountPath: /data
            - name: zone-token
              mountPath: /var/run/secrets/kubernetes.io/serviceaccount
              readOnly: true
      {{- end }}
      containers:
        - name: flotte
          {{- include "flotte.container" . | nindent 10 }}
          args:
            - serve
            - --config
            - /etc/flotte/config/flotte.toml
            {{- if $searchesZone }}
            - --zone-file=/data/zone
            {{- end }}
          env:
            {{- range list "POD_NAME" "FLOTTE_NODE__NAME" }}
            - name: {{ . }}
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            {{- end }}
            - name: FLOTTE_CLUSTER__ADVERTISE
              value: $(POD_NAME).{{ include "flotte.headless" . }}:7883
            {{- if eq $plan.zoneSource "podLabel" }}
            # Empty, and so no zone, if the machine has no such label.
            - name: FLOTTE_NODE__ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            {{- range concat $plan.listeners $plan.gateways (list (dict "name" "admin" "port" 8080) (dict "name" "cluster" "port" 7883)) }}
            - name: {{ quote .name }}
              containerPort: {{ int .port }}
              protocol: {{ if .isSn }}UDP{{ else }}TCP{{ end }}
            {{- end }}
          # Allows five minutes to replay a long journal.
          startupProbe:
            httpGet: {path: /healthz, port: admin, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 150
          # Deliberately slow, because a restart takes a node away. A node without a quorum counts as alive.
          livenessProbe:
            httpGet: {path: /healthz, port: admin, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: admin, scheme: {{ $scheme }}}
            periodSeconds: 3
            timeoutSeconds: 2
            failureThreshold: 2
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          {{- $hasNodeCa := and .Values.nodeTls.enabled .Values.nodeTls.caConfigMap }}
          # No subPath: the node watches these files, and Kubernetes would not update them.
          volumeMounts:
            - name: data
              mountPath: /data
            - name: config
              mountPath: /etc/flotte/config
              readOnly: true
            {{- range $volume, $_ := $plan.secrets }}
            - name: {{ $volume }}
              mountPath: /etc/flotte/{{ ternary "auth" $volume (eq $volume "passwords") }}
              readOnly: true
            {{- end }}
            {{- if $hasNodeCa }}
            - name: node-ca
              mountPath: /etc/flotte/node-ca
              readOnly: true
            {{- end }}
            {{- range $index, $secret := .Values.extraSecrets }}
            - name: extra-secret-{{ $index }}
              mountPath: /etc/flotte/secrets/{{ $secret }}
              readOnly: true
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap:
            name: {{ include "flotte.name" . }}-config
        {{- if $searchesZone }}
        # Only the init container mounts it.
        - name: zone-token
          projected:
            sources:
              - serviceAccountToken: {path: token, expirationSeconds: 600}
              - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
              - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
        {{- end }}
        {{- $secrets := deepCopy $plan.secrets }}
        {{- range $index, $secret := .Values.extraSecrets }}
        {{- $_ := set $secrets (printf "extra-secret-%d" $index) $secret }}
        {{- end }}
        {{- range $volume, $secret := $secrets }}
        - name: {{ $volume }}
          secret:
            secretName: {{ quote $secret }}
            defaultMode: 288 # 0440
        {{- end }}
        {{- if $hasNodeCa }}
        - name: node-ca
          configMap:
            name: {{ quote .Values.nodeTls.caConfigMap }}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    # The API server adds version, kind and volume mode. Argo CD would report them as differences.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        labels:
          {{- include "flotte.stableLabels" . | nindent 10 }}
        {{- with .Values.persistence.annotations }}
        annotations:
          {{- toYaml . | nindent 10 }}
        {{- end }}
      spec:
        accessModes:
          - ReadWriteOnce
        volumeMode: Filesystem
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
