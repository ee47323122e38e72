# The namespace comes from the kubectl command or from an overlay.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - services.yaml
  - statefulset.yaml
  - disruption.yaml
  - network-policy.yaml
# The name of the ConfigMap ends in a hash of its content: a changed file restarts the nodes, one after the other.
configMapGenerator:
  - name: flotte-config
    files:
      - flotte.toml
    options:
      labels:
        app.kubernetes.io/name: flotte
        app.kubernetes.io/part-of: flotte
images:
  - name: flotte
    newName: flotte
    newTag: latest
