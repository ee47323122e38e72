# Three nodes tolerate the loss of one, so an eviction must wait until the previously evicted node is ready again.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: flotte
  labels:
    app.kubernetes.io/name: flotte
    app.kubernetes.io/part-of: flotte
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: flotte
