# With these values the chart in deploy/helm renders the same objects as base/. tests/deploy/check compares the two.
fullnameOverride: flotte
instanceLabel: false
image:
  tag: latest
auth:
  existingSecret: flotte-passwords
nodeTls:
  enabled: false
scaleIn:
  enabled: false
