# What a platform team does with the chart, in order. `flotte verify` runs beside each change. Sourced, never run.
# shellcheck shell=bash disable=SC2154 # `inside` sets root and workdir

chart="$root/deploy/helm"
values="$workdir/values.yaml"

all_steps() {
    operate || describe_cluster
    collect_pod_logs
    check_nodes
    finish kubernetes
}

# Each step needs the ones before it.
operate() {
    step "Kubernetes starts" start_kubernetes &&
        step "0.5.0 is installed without zones" install_release "$workdir/0.5.0/deploy/helm" true --set zones.source=none &&
        step "an upgrade leaves the release without zones" under_load upgrades_without_zones &&
        step "one value moves it to zones" under_load moves_to_zones &&
        step "it serves while a zone is without power" under_load loses_a_zone &&
        step "a machine is drained" under_load drains_a_machine &&
        step "a volume is replaced" under_load replaces_a_volume &&
        step "a damaged pod heals" under_load heals_a_pod &&
        step "it shrinks and grows" under_load shrinks_and_grows &&
        step "a pod is back in seconds behind the DNS cache" under_load rolls_quickly &&
        step "two rollbacks in a row stop one pod at a time" under_load rolls_back_twice &&
        step "it is uninstalled" uninstall_release &&
        step "a new release has zones" install_release "$chart" survives_a_zone &&
        step "helm test passes" helm test flotte --logs &&
        step "a declared sink delivers, with a header from its Secret" declares_a_sink &&
        step "that one is uninstalled" uninstall_release &&
        step "a release of three gets an autoscaler" gets_an_autoscaler &&
        step "load makes it grow to five, and the clients spread" grows_under_load &&
        step "upgrades and rollbacks keep the five" under_load stays_grown &&
        step "without the autoscaler it shrinks" under_load shrinks_without_the_autoscaler &&
        step "the third is uninstalled" uninstall_release &&
        step "an upgrade repairs a failed install on one machine" repairs_an_install
}

# For `run --shell`. It reads one command from each line.
open_shell() {
    local line
    step "Kubernetes starts" start_kubernetes
    set +eu
    while read -r line; do
        eval "$line"
    done
}

start_kubernetes() {
    # With another policy, a wrong name would make containerd look for a public registry.
    printf 'image: {repository: localhost/flotte, pullPolicy: Never}\nreplicas: %d\n' "${#machines[@]}" >"$values"
    start_control_plane && start_machines
}

# --- the steps ----------------------------------------------------------------------------------------------------------

# install_release CHART CONDITION [OPTION...]
install_release() {
    helm install flotte "$1" --create-namespace --values "$values" --wait "${@:3}" && eventually 60 "$2"
}

upgrades_without_zones() {
    upgrade &&
        eventually 60 status_is '.feature_level >= 11' &&
        status_is '[.nodes[].zone | values] == []' &&
        [[ -z "$(kubectl get statefulset flotte --output 'jsonpath={.spec.template.spec.serviceAccountName}')" ]]
}

# A later upgrade keeps the zones without the value.
moves_to_zones() {
    upgrade --set zones.source=auto && eventually 120 survives_a_zone && upgrade && survives_a_zone
}

# Kubernetes sends connections to the lost pods for nearly a minute, so the clients use the addresses of the others.
loses_a_zone() {
    local number survivors=()
    mapfile -t survivors < <(kubectl get pods --selector app.kubernetes.io/name=flotte --output json |
        jq -r '.items[] | select(.spec.nodeName | IN("m3", "m6") | not) | .status.podIP')
    for number in 3 6; do
        power_off "$number"
    done
    eventually 60 status_is '[.nodes[] | select(.state == "down") | .zone] == ["c", "c"]' &&
        verify --duration 5 --subscribers 48 --rate 5 --topic survivors "${survivors[@]}" || return 1
    for number in 3 6; do
        power_on "$number"
    done
    eventually 180 is_whole
}

drains_a_machine() {
    kubectl drain m2 --timeout 120s && kubectl uncordon m2 && eventually 120 is_whole
}

replaces_a_volume() {
    local id='.nodes[] | select(.name == "flotte-1") | .id' former
    former="$(ctl status --json | jq "$id")"
    kubectl delete pvc data-flotte-1 --wait=false && kubectl delete pod flotte-1 &&
        eventually 180 status_is "[$id] | length == 1 and .[0] != $former" && eventually 180 is_whole &&
        ! kubectl logs flotte-1 | grep -e 'same node id' -e '^[^{]'
}

heals_a_pod() {
    local data segments
    data="$workdir/volumes/$(kubectl get pvc data-flotte-2 --output 'jsonpath={.spec.volumeName}')"
    segments=("$data"/journal/*.seg)
    printf damage | dd of="${segments[0]}" bs=1 seek=120 conv=notrunc && kubectl delete pod flotte-2 &&
        eventually 180 compgen -G "$data/left-*" && rolled_out && eventually 180 is_whole
}

shrinks_and_grows() {
    upgrade --set replicas=5 && status_is '.nodes | length == 5' && survives_a_zone && upgrade && eventually 120 is_whole
}

# The cache keeps the former address of a pod for 30 s. Most of a pod's time goes to its init container and to the probes.
rolls_quickly() {
    upgrade --set podLabels.trial=one || return 1
    kubectl get pods --selector app.kubernetes.io/name=flotte --output json | jq --exit-status '
        [.items[].status | (.conditions[] | select(.type == "Ready").lastTransitionTime | fromdate)
            - (.containerStatuses[0].state.running.startedAt | fromdate)] | debug | max <= 10'
}

rolls_back_twice() {
    local watch status=0
    kubectl get statefulset flotte --watch --output 'jsonpath={.status.readyReplicas}{"\n"}' >"$workdir/ready.log" &
    watch=$!
    helm rollback flotte && eventually 120 has_updated 2 && helm rollback flotte --wait && rolled_out && eventually 60 is_whole || status=1
    kill "$watch"
    echo "the fewest ready pods: $(sort -n "$workdir/ready.log" | head -n 1)"
    ((status == 0 && $(sort -n "$workdir/ready.log" | head -n 1) == ${#machines[@]} - 1))
}

has_updated() {
    [[ "$(kubectl get statefulset flotte --output 'jsonpath={.status.updatedReplicas}')" == "$1" ]]
}

declares_a_sink() {
    local target status=0
    python3 -u "$root/tests/kubernetes/sink_target.py" 172.30.0.1 9000 >"$workdir/sink.log" &
    target=$!
    kubectl create secret generic sinks --from-literal 'login=Authorization: Token secret' &&
        upgrade --set sinks.existingSecret=sinks \
            --set-json 'sinks.declared.hook={"topics": ["sunk/#"], "http": {"url": "http://172.30.0.1:9000", "headers_file": "login"}}' &&
        verify --duration 2 --topic sunk flotte.flotte.svc &&
        eventually 30 grep -q '^Token secret .*"sunk/' "$workdir/sink.log" || status=1
    kill "$target"
    return "$status"
}

# These values make revision 2. A quiet node of the debug build takes about 75m, and so stays below the target.
autoscaled=(--set replicas=3 --set autoscaling.enabled=true --set autoscaling.maxReplicas=5 --set resources.requests.cpu=150m)

gets_an_autoscaler() {
    start_metrics_server && install_release "$chart" true --set replicas=3 && upgrade "${autoscaled[@]}" &&
        eventually 120 has_quiet_nodes && has_nodes 3
}

has_quiet_nodes() {
    kubectl get hpa flotte --output json |
        jq --exit-status '.status.currentMetrics[0].containerResource.current.averageUtilization | numbers | debug < 70'
}

# The autoscaler of the chart would need a quarter of an hour.
grows_under_load() {
    pace_autoscaler 15 30 && load_options="--rate 100 --subscribers 60" under_load has_grown && pace_autoscaler 180 600
}

# pace_autoscaler WINDOW PERIOD: in seconds.
pace_autoscaler() {
    kubectl patch hpa flotte --patch \
        "spec: {behavior: {scaleUp: {stabilizationWindowSeconds: $1, policies: [{type: Pods, value: 1, periodSeconds: $2}]}}}"
}

has_grown() {
    eventually 300 has_nodes 5 && eventually 300 clients_are_spread && kubectl get hpa flotte
}

clients_are_spread() {
    local number
    for number in 0 1 2 3 4; do
        timeout 20 kubectl exec "flotte-$number" -- /flotte ctl status --json
    done | jq --slurp --exit-status 'map(.clients) | debug | length == 5 and min >= 0.75 * max and min > 0'
}

# Revision 2 has three replicas, and so cannot come back. The way out is that of the chart's README.
stays_grown() {
    local members
    members="$(ctl status --json | jq --compact-output '[.nodes[].id]')"
    ! helm rollback flotte 2 && kubectl logs job/flotte-scale | grep 'does not shrink to 3' &&
        kubectl delete secret -l owner=helm,name=flotte,status=pending-rollback &&
        upgrade "${autoscaled[@]}" && upgrade "${autoscaled[@]}" --set podLabels.trial=two &&
        helm rollback flotte --wait --timeout 8m && rolled_out &&
        eventually 60 has_nodes 5 && status_is "[.nodes[].id] == $members"
}

shrinks_without_the_autoscaler() {
    ! upgrade --set replicas=3 && has_nodes 5 && upgrade --set replicas=5 &&
        upgrade --set replicas=3 --force-conflicts && eventually 60 has_nodes 3
}

has_nodes() {
    [[ "$(kubectl get statefulset flotte --output 'jsonpath={.spec.replicas} {.status.readyReplicas}')" == "$1 $1" ]] &&
        status_is "[.nodes[].state] == [range($1) | \"up\"] and .moving_groups == []"
}

# The selector leaves the scheduler one machine. No pod of the install starts, because a Secret is missing.
repairs_an_install() {
    local trial=(--set replicas=3 --set 'nodeSelector.kubernetes\.io/hostname=m1')
    helm install flotte "$chart" --values "$values" "${trial[@]}" --set 'extraSecrets={missing}' &&
        eventually 60 has_updated 3 && helm upgrade flotte "$chart" --values "$values" "${trial[@]}" &&
        kubectl delete pod --selector app.kubernetes.io/name=flotte && rolled_out && status_is '[.nodes[].state] == ["up", "up", "up"]'
}

uninstall_release() {
    helm uninstall flotte --wait && kubectl delete pvc --all --timeout 120s && kubectl delete secret --all
}

# --- what the steps share -----------------------------------------------------------------------------------------------

upgrade() {
    helm upgrade flotte "$chart" --values "$values" --wait --timeout 8m "$@" && rolled_out
}

rolled_out() {
    kubectl rollout status statefulset/flotte --timeout 8m
}

# [load_options=TEXT] under_load FUNCTION: no acknowledged message may be lost, doubled at QoS 2, or out of order.
under_load() {
    local load options status=0
    read -ra options <<<"${load_options:---rate 10}"
    rm -f "$workdir/verify.log"
    (exec_verify "${options[@]}" flotte.flotte.svc) >"$workdir/verify.log" 2>&1 &
    load=$!
    eventually 60 grep -q 'kill any node now' "$workdir/verify.log" && "$1" || status=1
    kill -TERM "$load"
    wait "$load" || status=1
    cat "$workdir/verify.log"
    return "$status"
}

verify() {
    (exec_verify "$@")
}

exec_verify() {
    FLOTTE_PASSWORD="$(kubectl get secret flotte-first-user --output 'go-template={{.data.password | base64decode}}')" \
        exec flotte verify --username admin "$@"
}

# Asks the pod on the first machine, which is never switched off.
ctl() {
    local pod
    pod="$(kubectl get pods --selector app.kubernetes.io/name=flotte --field-selector spec.nodeName=m1 --output name | head -n 1)"
    timeout 20 kubectl exec "${pod:-flotte-0}" -- /flotte ctl "$@"
}

# status_is EXPRESSION: of jq. Prints the status if it is false.
status_is() {
    ctl status --json | jq --exit-status "$1" >/dev/null || { echo "not true: $1" && ctl status && return 1; }
}

survives_a_zone() {
    status_is '.survives.any_zone and .moving_groups == [] and (.survives.zones | length == 3)'
}

# After a short loss of power, Kubernetes still counts the former pods as ready. So each pod is asked too.
is_whole() {
    local number
    for number in "${!machines[@]}"; do
        timeout 20 kubectl exec "flotte-$number" -- /flotte ctl ready >/dev/null || return 1
    done
    [[ "$(kubectl get statefulset flotte --output 'jsonpath={.status.readyReplicas}')" == "${#machines[@]}" ]] &&
        status_is "[.nodes[].state] == [range(${#machines[@]}) | \"up\"]" && survives_a_zone
}

describe_cluster() {
    kubectl get nodes,pods,pvc --output wide || true
    kubectl get events --sort-by lastTimestamp | tail -n 20 || true
}

# The kubelets delete the logs of a pod with the pod, so these are the last ones.
collect_pod_logs() {
    local log pod
    for log in "$workdir"/m*/log/pods/*/*/*.log; do
        pod="${log#*/pods/flotte_}"
        # A kubelet may delete the log at any moment.
        cp "$log" "$workdir/pod.log" 2>/dev/null || continue
        collect_log "${pod%%_*}" "$workdir/pod.log"
    done
}
