# Only the nodes may reach the cluster port: with `cluster.insecure = true`, anyone who can reach it can act as a member.
# Egress is not restricted.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: flotte
  labels:
    app.kubernetes.io/name: flotte
    app.kubernetes.io/part-of: flotte
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: flotte
  policyTypes:
    - Ingress
  ingress:
    # Clients may connect from anywhere. They need a password.
    - ports:
        - port: mqtt
          protocol: TCP
    # Any pod may read health and metrics, because Prometheus usually runs in another namespace. Probes come from the pod's
    # host, which no policy blocks.
    - from:
        - namespaceSelector: {}
      ports:
        - port: admin
          protocol: TCP
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: flotte
      ports:
        - port: cluster
          protocol: TCP
