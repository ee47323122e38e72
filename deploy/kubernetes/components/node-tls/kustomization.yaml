# Mutual TLS between nodes, from the Secret flotte-node-tls. A running set also needs allow-plain at first: see ../../README.md.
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
                  - {name: FLOTTE_CLUSTER__INSECURE, value: "false"}
                  - {name: FLOTTE_CLUSTER__TLS__CERT, value: /etc/flotte/node-tls/tls.crt}
                  - {name: FLOTTE_CLUSTER__TLS__KEY, value: /etc/flotte/node-tls/tls.key}
                  - {name: FLOTTE_CLUSTER__TLS__CA, value: /etc/flotte/node-tls/ca.crt}
                  - {name: FLOTTE_CLUSTER__TLS__NAMES, value: flotte-node}
                volumeMounts:
                  - {name: node-tls, mountPath: /etc/flotte/node-tls, readOnly: true}
            volumes:
              - name: node-tls
                secret:
                  secretName: flotte-node-tls
                  defaultMode: 0440
