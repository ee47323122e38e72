# Values that turn on every feature of the chart, with certificates from cert-manager.
replicas: 5
autoscaling: {enabled: true}
image:
  repository: registry.example:5000/iot/flotte
  digest: sha256:0000000000000000000000000000000000000000000000000000000000000000
  pullSecrets: [registry]
persistence: {size: 20Gi, storageClass: fast, annotations: {a: b}, whenDeleted: Delete}
listeners:
  mqtts: {enabled: true, clientCert: optional, extraConfig: 'tls.identity = "san"'}
  ws: {enabled: true, extraConfig: 'ws_paths = ["/mqtt"]'}
  wss: {enabled: true, servicePort: 443}
  devices: {enabled: true, protocol: mqtts, port: 8884, clientCert: required}
  mqtt-sn:
    enabled: true
    users: [{network: 10.1.0.0/16, client: meter-*, user: meters}, {network: "fd00::7", user: 'a "<pump>"'}]
    extraConfig: |
      sn.topics = [
        { id = 1, topic = "site/time" },
      ]
  open: {enabled: true, protocol: mqtt-sn, port: 1885, servicePort: 1883, allowAnonymous: true}
tls:
  certManager: {enabled: true, issuerRef: {kind: ClusterIssuer, name: public}}
  clientCa: {existingSecret: devices, crlKey: crl.pem}
service: {annotations: {a: b}}
loadBalancer:
  enabled: true
  listeners: [mqtts, wss]
  host: mqtt.example
  className: example.com/balancer
  annotations: {a: b}
  sourceRanges: [192.0.2.0/24]
  proxyProtocol: {enabled: true, proxies: [10.88.0.1/32, "fd00::/8"]}
snService: {type: LoadBalancer, className: example.com/udp, annotations: {a: b}, sourceRanges: [10.1.0.0/16]}
auth:
  users: {alice: "$argon2id$v=19$m=19456,t=2,p=1$c2FsdHNhbHQ$aGFzaGhhc2hoYXNoaGFzaA"}
  certificate: true
acl:
  rules: |
    [[rule]]
    effect = "allow"
nodeTls: {certManager: {enabled: true}, caConfigMap: trust}
admin:
  tokens: {existingSecret: tokens}
  tls: {certManager: {enabled: true}}
extraConfig: |
  [cluster]
  voters = 5
sinks:
  existingSecret: sinks
  declared:
    hook: {topics: ["#"], queue_max_bytes: 8589934592, http: {url: "https://in.example/?a&b", template: "{{ topic }} \"$$\"\n"}}
extraSecrets: [keys.example]
extraVolumes: [{name: scratch, emptyDir: {}}]
extraVolumeMounts: [{name: scratch, mountPath: /scratch}]
extraEnv: [{name: FLOTTE_LOG__LEVEL, value: info}]
metrics:
  serviceMonitor: {enabled: true, labels: {release: prometheus}}
  prometheusRule: {enabled: true, labels: {release: prometheus}}
  dashboard: {enabled: true, namespace: monitoring, annotations: {grafana_folder: MQTT}}
antiAffinity: preferred
nodeSelector: {pool: mqtt}
tolerations: [{key: mqtt, operator: Exists}]
priorityClassName: high
networkPolicy:
  clientsFrom: [{ipBlock: {cidr: 10.0.0.0/8}}]
  snFrom: [{ipBlock: {cidr: 10.1.0.0/16}}]
  adminFrom: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
  extraIngress: [{ports: [{port: 9000}]}]
  egress: {enabled: true, rules: [{ports: [{port: 443}]}]}
test: {username: alice, password: secret, clientCertSecret: device}
jobs: {podLabels: {a: b}, podAnnotations: {a: b}}
podLabels: {a: b}
podAnnotations: {a: b}
serviceAccountName: broker
