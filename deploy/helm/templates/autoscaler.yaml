{{- $plan := include "flotte.plan" . | fromJson }}
{{- with $plan.autoscaler -}}
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  {{- include "flotte.metadata" (list $ "") | nindent 2 }}
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: StatefulSet
    name: {{ include "flotte.name" $ }}
  minReplicas: {{ int $.Values.replicas }}
  # Kubernetes shrinks a set that is above this number, even with scaleDown disabled.
  maxReplicas: {{ max .maxReplicas $plan.size }}
  metrics:
    # Only the node counts: a sidecar of a service mesh may have no request.
    - type: ContainerResource
      containerResource:
        name: cpu
        container: flotte
        target:
          type: Utilization
          averageUtilization: {{ int .cpuPercent }}
  behavior:
    scaleUp:
      # A restart or a returning fleet needs more CPU for a moment, and the set never shrinks again.
      stabilizationWindowSeconds: 180
      # Copying the replicas to a new node needs CPU, too.
      policies:
        - type: Pods
          value: 1
          periodSeconds: 600
    # A node must leave the cluster before its pod goes.
    scaleDown:
      selectPolicy: Disabled
{{- end }}
