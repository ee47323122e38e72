# The machines of the test cluster: containerd, a kubelet and kube-proxy for each. Machine N has the address 172.30.0.1N, and its
# pods are in 10.244.N.0/24. Sourced, never run.
# shellcheck shell=bash disable=SC2154 # `inside` sets workdir

machines=(1 2 3 4 5 6)
zones=(a b c)
declare -A machine_pids

zone_of() {
    echo "${zones[($1 - 1) % ${#zones[@]}]}"
}

start_machines() {
    local number zone
    for number in "${machines[@]}"; do
        power_on "$number"
        ip route add "10.244.$number.0/24" via "172.30.0.1$number"
    done
    # Clients outside the pods reach the Services through the first machine, so no test switches it off.
    ip route add 10.96.0.0/16 via 172.30.0.11
    for zone in "${zones[@]}"; do
        make_volumes "$zone" 12 >/dev/null || return 1
    done
    eventually 120 kubectl wait --for=condition=Ready --timeout=5s "${machines[@]/#/node/m}"
}

# power_on NUMBER: the machine keeps its disk from an earlier start.
power_on() {
    ip netns add "m$1"
    ip link add "m$1" type veth peer eth0 netns "m$1"
    ip link set "m$1" master lan up
    isolate "m$1" "/run/netns/m$1" boot "$1" >>"$workdir/log/m$1.log" 2>&1 </dev/null &
    machine_pids[$1]=$!
}

# power_off NUMBER: the link goes first, so that no peer sees a connection end.
power_off() {
    ip link delete "m$1"
    kill -KILL "${machine_pids[$1]}"
    wait "${machine_pids[$1]}" 2>/dev/null || true
    ip netns delete "m$1"
}

# boot NUMBER: runs inside the machine.
boot() {
    local disk="$workdir/m$1" archive
    HOSTNAME="m$1"
    hostname "$HOSTNAME"
    mkdir -p "$disk"/{lib,log,cni}
    mount --bind "$disk/lib" /var/lib
    mount --bind "$disk/log" /var/log
    # The kubelet insists on these values, which belong to the host.
    replace_file /proc/sys/vm/overcommit_memory <<<1
    replace_file /proc/sys/kernel/panic <<<10
    replace_file /proc/sys/kernel/panic_on_oops <<<1
    mount --make-rshared /
    connect_machine "$1"
    configure_machine "$1" "$disk"
    daemon containerd --config "$disk/containerd.toml"
    eventually 30 ctr version
    for archive in "$workdir"/images/*.tar; do
        ctr --namespace k8s.io images import "$archive"
    done
    daemon kube-proxy --config "$disk/kube-proxy.yaml"
    daemon kubelet --config "$disk/kubelet.yaml" --kubeconfig "$KUBECONFIG" --node-ip "172.30.0.1$1" \
        --node-labels "topology.kubernetes.io/zone=$(zone_of "$1")"
    wait
}

connect_machine() {
    local other
    ip address add "172.30.0.1$1/24" dev eth0
    ip link set eth0 up
    # The control plane forwards nothing, so this leads nowhere. Services need a route before kube-proxy's rules apply.
    ip route add default via "$api"
    for other in "${machines[@]}"; do
        ((other == $1)) || ip route add "10.244.$other.0/24" via "172.30.0.1$other"
    done
    echo 1 >/proc/sys/net/ipv4/ip_forward
    echo 1 >/proc/sys/net/bridge/bridge-nf-call-iptables
}

# configure_machine NUMBER FOLDER: nothing may need CAP_SYS_RESOURCE, which a container lacks.
configure_machine() {
    cat >"$2/cni/10-pods.conflist" <<JSON
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods", "isDefaultGateway": true, "hairpinMode": true,
  "ipam": {"type": "host-local", "subnet": "10.244.$1.0/24"}}]}
JSON
    cat >"$2/containerd.toml" <<TOML
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
restrict_oom_score_adj = true
disable_apparmor = true
disable_hugetlb_controller = true
cni = {bin_dir = "$workdir/cni", conf_dir = "$2/cni"}
TOML
    cat >"$2/kubelet.yaml" <<YAML
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
cgroupDriver: cgroupfs
failCgroupV1: false
failSwapOn: false
oomScoreAdj: 0
maxOpenFiles: 20000
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 10Mi, nodefs.available: 100Mi}
volumePluginDir: /var/lib/plugins
resolvConf: ""
clusterDNS: [$api]
clusterDomain: cluster.local
YAML
    cat >"$2/kube-proxy.yaml" <<YAML
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
clientConnection: {kubeconfig: "$KUBECONFIG"}
mode: iptables
clusterCIDR: 10.244.0.0/16
oomScoreAdj: 0
conntrack: {maxPerCore: 0, min: 0, tcpEstablishedTimeout: 0s, tcpCloseWaitTimeout: 0s}
YAML
}
