# With these values the chart in deploy/helm renders the same objects as base/. tests/deploy/chart compares the two.
# You must add `--set replicas=N`; base/ has 3. A default could shrink a running set, whose nodes would stay members.
replicas: null
growsTo: 8
zones:
  source: none
antiAffinity: required
resources:
  requests:
    cpu: 500m
fullnameOverride: flotte
instanceLabel: false
image:
  tag: latest
service:
  serverReference: false
auth:
  existingSecret: flotte-passwords
nodeTls:
  enabled: false
scaleIn:
  enabled: false
