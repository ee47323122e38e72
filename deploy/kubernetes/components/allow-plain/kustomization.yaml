# List it after node-tls: the nodes use TLS where both have it, and still accept plain connections.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - patch: |-
      apiVersion: apps/v1
      kind: StatefulSet
      metadata:
        name: flotte
      spec:
        template:
          spec:
            containers:
              - name: flotte
                env:
                  - {name: FLOTTE_CLUSTER__INSECURE, value: "true"}
