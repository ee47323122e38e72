# README.md explains these values by task. An `existingSecret` is the name of a Secret in the namespace of the release.

# The number of nodes. Three tolerate the loss of one; one and two tolerate none.
replicas: 3
# The size that the cluster may grow to. It is founded with a session group for each of these nodes, and keeps that number.
# "Scaling" in README.md says what else to set before the install.
growsTo: 12

# An autoscaler adds nodes under load, and never removes one. It needs the metrics server. `replicas` is the smallest size.
autoscaling:
  enabled: false
  # At most three for each session group.
  maxReplicas: 12
  # The mean use of resources.requests.cpu above which a node is added.
  cpuPercent: 70

zones:
  # How a node learns the label topology.kubernetes.io/zone of its machine.
  #   podLabel   Kubernetes 1.35 and later copy it to the pod
  #   endpoints  an init container reads it from the endpoints of the headless Service
  #   auto       whichever fits the version of Kubernetes
  #   none       the chart names no zone
  # Empty: auto, but `helm upgrade` leaves a release without zones as it is.
  source: ""

image:
  repository: flotte
  # Empty: the chart's appVersion.
  tag: ""
  # sha256:...; it replaces the tag.
  digest: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

# The requests let three nodes fit on one small machine: raise them to what your nodes use.
# No CPU limit: throttling delays heartbeats, and the node would be declared Down.
# The default limits of a node follow the memory limit. Long backlogs go to the disk, so `persistence.size` limits them.
resources:
  requests:
    cpu: 250m
    memory: 512Mi
  limits:
    memory: 4Gi

# One volume for each node. Kubernetes does not let an upgrade change size, storageClass or annotations.
persistence:
  # At least 1Gi.
  size: 10Gi
  # Empty: the default class.
  storageClass: ""
  annotations: {}
  # Retain or Delete: what happens to the volumes at an uninstall.
  whenDeleted: Retain

# Where clients connect. Add further listeners under names of your own, each with `enabled`, `protocol` and `port`.
# Each listener also takes:
#   servicePort   its port in the Services, such as 443; default: `port`
#   clientCert    none, optional or required; needs tls.clientCa
#   extraConfig   further keys of its [[listener]] table, as TOML
listeners:
  mqtt:
    enabled: true
    protocol: mqtt
    port: 1883
  mqtts:
    enabled: false
    protocol: mqtts
    port: 8883
  ws:
    enabled: false
    protocol: ws
    port: 8083
  wss:
    enabled: false
    protocol: wss
    port: 8084
  # MQTT-SN over UDP, behind `snService`. It needs `users`, `allowAnonymous` or `psk`:
  #   users           such as [{network: 10.1.0.0/16, client: meter-*, user: meters}]; `client` is optional
  #   allowAnonymous  whether other clients may connect; default: auth.allowAnonymous
  #   psk             DTLS: {existingSecret: NAME, key: keys}, with lines of identity:hexkey; `key` is optional
  # Other sn.* keys go into its extraConfig.
  mqtt-sn:
    enabled: false
    protocol: mqtt-sn
    port: 1884

# The certificate of the listeners with mqtts and wss.
tls:
  # With the keys tls.crt and tls.key.
  existingSecret: ""
  certManager:
    enabled: false
    # Such as {kind: ClusterIssuer, name: letsencrypt}. Empty: a CA that the chart sets up.
    issuerRef: {}
    # Empty: the names of the Service, localhost, and loadBalancer.host.
    dnsNames: []
  # The CAs that sign the certificates of clients.
  clientCa:
    existingSecret: ""
    key: ca.crt
    # The key of the revocation lists, if the Secret has any.
    crlKey: ""

# The Service with all listeners over TCP.
service:
  # ClusterIP, NodePort or LoadBalancer.
  type: ClusterIP
  annotations: {}
  # Whether a draining node refers its clients to this Service. false: to a pod, which only this namespace can resolve.
  serverReference: true

# A second Service, for clients outside Kubernetes.
loadBalancer:
  enabled: false
  # Names of listeners. Empty: all that are enabled, except those with mqtt-sn.
  listeners: []
  # The name under which clients know the load balancer. A draining node refers its clients to it.
  host: ""
  annotations: {}
  className: ""
  sourceRanges: []
  # Cluster or Local.
  externalTrafficPolicy: Cluster
  proxyProtocol:
    enabled: false
    # The networks from which the load balancer connects, such as 10.0.0.0/16.
    proxies: []

# The Service of the listeners with mqtt-sn. It exists if one of them is enabled.
snService:
  # ClusterIP, NodePort or LoadBalancer.
  type: ClusterIP
  annotations: {}
  # These two are for a LoadBalancer.
  className: ""
  sourceRanges: []
  # Local keeps the addresses of clients outside Kubernetes. Cluster replaces them, with most network plugins.
  externalTrafficPolicy: Local
  # How long a silent address stays with its node. Keep it above the longest sleep; Kubernetes allows at most a day.
  # 0 turns affinity off, for a load balancer that refuses such a Service.
  affinitySeconds: 86400

# Who may connect. If no method is configured here or in extraConfig, a hook creates `firstUser` with a random password.
auth:
  # With a password file, as `flotte passwd` writes it.
  existingSecret: ""
  key: passwords
  # Or inline, as `name: hash`.
  users: {}
  # Whether the nodes use the users and roles of `flotte ctl users`. Clients may then do only what a rule allows.
  cluster: false
  # Whether the certificate of a client gives its user name.
  certificate: false
  allowAnonymous: false
  firstUser: admin

# Who may publish and subscribe to what. Without rules, every client may do everything.
acl:
  existingSecret: ""
  key: rules.toml
  # Or inline: the text of the file.
  rules: ""
  # flotte or mosquitto.
  format: flotte

# Mutual TLS between nodes. Without existingSecret and certManager, a hook creates the certificates once.
nodeTls:
  enabled: true
  # Also accept plain connections. This is the step between no TLS and TLS.
  allowPlain: false
  # With the keys tls.crt, tls.key and ca.crt.
  existingSecret: ""
  certManager:
    enabled: false
    # Empty: a CA that the chart sets up.
    issuerRef: {}
  # A ConfigMap whose key ca.crt has the trusted CAs. Empty: ca.crt of the Secret.
  caConfigMap: ""
  # The alternative names that make a certificate a node's. Empty: the one that the chart asks cert-manager for, else flotte-node.
  names: []
  # How long the certificates of the hook are valid.
  days: 3650

# The admin port, 8080. Without tokens it serves only health and metrics.
admin:
  tokens:
    # With a file of `flotte token new`.
    existingSecret: ""
    key: tokens
  tls:
    # With the keys tls.crt and tls.key; the ServiceMonitor also reads ca.crt.
    existingSecret: ""
    certManager:
      enabled: false
      issuerRef: {}
      # Empty: the names of the headless Service and of the pods, and localhost.
      dnsNames: []

# Sinks send messages to an HTTP service, PostgreSQL or Kafka, or publish them in another shape.
sinks:
  # The settings of each sink, by its name. A hook sets them after each install, upgrade and rollback. It never removes a sink.
  declared: {}
  # With the passwords, headers and certificates that sinks name. The nodes mount it as sinks.secrets_dir.
  existingSecret: ""
  # How long the hook tries. Keep it below Helm's --timeout.
  timeoutSeconds: 240

# `roles`, `users` and `bans`, as in the file of `flotte ctl apply`. The hook of the sinks sets them, and never removes any.
declared: {}

# More of flotte.toml, such as [[bridge]] and [sparkplug].
# Its tables are merged with the chart's. It is stored in a ConfigMap: put secrets into extraSecrets.
extraConfig: ""
# Names of Secrets. Each is mounted at /etc/flotte/secrets/NAME.
extraSecrets: []
extraVolumes: []
extraVolumeMounts: []
extraEnv: []

# Before an upgrade or a rollback, a hook waits for a running rollout. It makes the nodes of removed pods leave the cluster.
scaleIn:
  enabled: true
  # Keep it below Helm's --timeout.
  timeoutSeconds: 240

metrics:
  serviceMonitor:
    enabled: false
    labels: {}
    interval: 15s
    # Replaces the chart's tlsConfig for an admin port with TLS.
    tlsConfig: {}
  prometheusRule:
    enabled: false
    labels: {}
  # A ConfigMap for Grafana's sidecar.
  dashboard:
    enabled: false
    labels:
      grafana_dashboard: "1"
    annotations: {}
    # Empty: the namespace of the release.
    namespace: ""

podDisruptionBudget:
  enabled: true
  # More than 1 needs at least 5 for replicas, cluster.voters and cluster.replication_factor.
  maxUnavailable: 1

# How the nodes are kept apart. `affinity.podAntiAffinity` replaces it.
#   spread     a machine gets a second node only if every machine that admits the pods has one, so one is enough for a trial
#   required   never two nodes on a machine; for production
#   preferred  apart if the scheduler finds room
#   none
# Empty: spread, with a warning. `helm upgrade` leaves a release with required as it is. Argo CD cannot, so set a value there.
antiAffinity: ""
affinity: {}
# A constraint without labelSelector gets the one of the nodes.
topologySpreadConstraints:
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
# These three apply to hooks and tests, too.
nodeSelector: {}
tolerations: []
priorityClassName: ""

# Only the nodes reach the cluster port.
networkPolicy:
  enabled: true
  # Who reaches the listeners, as `from` of a NetworkPolicy. Empty: everyone.
  clientsFrom: []
  # Who reaches the listeners with mqtt-sn. Empty: as clientsFrom.
  snFrom: []
  # Who reaches the admin port. Empty: every pod.
  adminFrom: []
  extraIngress: []
  # Lets the nodes reach only DNS, each other and what `rules` allow, such as a JWKS address or the target of a bridge or sink.
  egress:
    enabled: false
    rules: []

# How `helm test` logs in. Empty: as auth.firstUser if the hook has created it, else without a user name.
test:
  username: ""
  password: ""
  # Or a Secret with the key `password`.
  existingSecret: ""
  # A Secret with tls.crt and tls.key, for listeners that ask for a client certificate.
  clientCertSecret: ""
  # The user needs the right to publish and subscribe below this topic, with client ids that begin with verify-.
  topic: flotte-verify

# The pods of hooks and tests.
jobs:
  podLabels: {}
  podAnnotations: {}
  resources:
    requests:
      cpu: 50m
      memory: 64Mi
    limits:
      memory: 128Mi

# At least 11 more than cluster.drain_timeout_s (10).
terminationGracePeriodSeconds: 45
# 0.0.0.0, or "[::]" for IPv6 and IPv4.
bindAddress: 0.0.0.0
podLabels: {}
podAnnotations: {}
# Empty: the namespace's default, or one of the chart if the zone comes from endpoints. The nodes never get a token.
serviceAccountName: ""
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
securityContext:
  allowPrivilegeEscalation: false
  privileged: false
  readOnlyRootFilesystem: true
  capabilities:
    drop:
      - ALL

# The name of the StatefulSet, and the prefix of all other names. Empty: the release's name, with -flotte if it lacks that word.
fullnameOverride: ""
# Whether selectors include the release's name. false gives the selectors of deploy/kubernetes. An upgrade cannot change it.
instanceLabel: true
