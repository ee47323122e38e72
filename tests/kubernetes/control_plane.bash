# The control plane of the test cluster, as plain processes, with its network, its DNS and its volumes. Sourced, never run.
# shellcheck shell=bash disable=SC2154 # `inside` sets workdir

api=172.30.0.1

start_control_plane() {
    ip link add lan type bridge
    ip address add "$api/24" dev lan
    ip link set lan up
    replace_file /etc/hosts <<<"127.0.0.1 localhost"
    printf 'nameserver %s\nsearch cluster.local\noptions ndots:5\n' "$api" | replace_file /etc/resolv.conf
    make_credentials
    daemon etcd --data-dir "$workdir/etcd" --unsafe-no-fsync
    daemon kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address "$api" --service-cluster-ip-range 10.96.0.0/16 \
        --tls-cert-file "$workdir/api.crt" --tls-private-key-file "$workdir/api.key" --token-auth-file "$workdir/tokens" \
        --authorization-mode Node,RBAC --kubelet-preferred-address-types InternalIP \
        --service-account-key-file "$workdir/api.key" --service-account-signing-key-file "$workdir/api.key" \
        --service-account-issuer https://kubernetes.default.svc \
        --proxy-client-cert-file "$workdir/api.crt" --proxy-client-key-file "$workdir/api.key" --requestheader-client-ca-file "$workdir/ca.crt" \
        --requestheader-username-headers X-Remote-User --requestheader-group-headers X-Remote-Group
    eventually 90 kubectl get --raw /readyz || return 1
    local common=(--kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0)
    daemon kube-controller-manager "${common[@]}" --root-ca-file "$workdir/api.crt" --service-account-private-key-file "$workdir/api.key"
    daemon kube-scheduler "${common[@]}"
    start_dns
}

# daemon COMMAND ARGS...
daemon() {
    "$@" >>"$workdir/log/$HOSTNAME-$1.log" 2>&1 </dev/null &
}

# All parts of Kubernetes share one token. The pods have their own, so the rights of the chart's accounts are enforced.
make_credentials() {
    local token
    token="$(openssl rand -hex 16)"
    echo "$token,admin,admin,system:masters" >"$workdir/tokens"
    openssl req -x509 -newkey rsa:2048 -nodes -days 1 -subj /CN=ca -keyout "$workdir/ca.key" -out "$workdir/ca.crt" 2>/dev/null
    openssl req -x509 -newkey rsa:2048 -nodes -days 1 -subj /CN=kubernetes -keyout "$workdir/api.key" -out "$workdir/api.crt" \
        -CA "$workdir/ca.crt" -CAkey "$workdir/ca.key" -addext basicConstraints=CA:FALSE \
        -addext "subjectAltName=IP:$api,IP:10.96.0.1,DNS:kubernetes.default.svc" 2>/dev/null
    cat "$workdir/ca.crt" >>"$workdir/api.crt"
    install -m 600 /dev/stdin "$KUBECONFIG" <<YAML
apiVersion: v1
kind: Config
clusters: [{name: test, cluster: {server: "https://$api:6443", certificate-authority: "$workdir/ca.crt"}}]
users: [{name: test, user: {token: "$token"}}]
contexts: [{name: test, context: {cluster: test, user: test, namespace: flotte}}]
current-context: test
YAML
}

# The cache is the one that most clusters have. No question is forwarded.
start_dns() {
    cat >"$workdir/Corefile" <<TEXT
cluster.local {
    bind $api
    kubernetes cluster.local {
        kubeconfig $KUBECONFIG test
        ttl 30
    }
    cache 30
}
. {
    bind $api
    template ANY ANY {
        rcode NXDOMAIN
    }
}
TEXT
    daemon coredns -conf "$workdir/Corefile"
}

# The autoscaler asks the API server for the use of CPU, and that asks this server.
start_metrics_server() {
    daemon metrics-server --kubeconfig "$KUBECONFIG" --authentication-kubeconfig "$KUBECONFIG" --authorization-kubeconfig "$KUBECONFIG" \
        --secure-port 4443 --cert-dir "$workdir/metrics" --metric-resolution 15s --kubelet-insecure-tls --kubelet-preferred-address-types InternalIP
    kubectl apply -f - <<YAML
apiVersion: v1
kind: Service
metadata: {name: metrics-server, namespace: kube-system}
spec: {type: ExternalName, externalName: localhost}
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1beta1.metrics.k8s.io}
spec:
  group: metrics.k8s.io
  version: v1beta1
  service: {name: metrics-server, namespace: kube-system, port: 4443}
  insecureSkipTLSVerify: true
  groupPriorityMinimum: 100
  versionPriority: 100
YAML
    eventually 120 kubectl top nodes
}

# make_volumes ZONE COUNT: like the disks of a cloud, they follow a pod within its zone. A released one is not used again.
make_volumes() {
    local number name
    for ((number = 0; number < $2; number++)); do
        name="$1-$number"
        mkdir -p "$workdir/volumes/$name"
        cat <<YAML
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: $name}
spec:
  capacity: {storage: 10Gi}
  accessModes: [ReadWriteOnce]
  storageClassName: zonal
  local: {path: "$workdir/volumes/$name"}
  nodeAffinity:
    required: {nodeSelectorTerms: [{matchExpressions: [{key: topology.kubernetes.io/zone, operator: In, values: [$1]}]}]}
YAML
    done | kubectl apply -f -
    kubectl apply -f - <<YAML
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: zonal, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
YAML
}
