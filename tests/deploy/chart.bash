# The checks of the Helm chart, for `check`. Sourced after lib.bash, never run.
# shellcheck shell=bash

# helm_of VERSION: prints the path of a Helm with the same major version, or fails. Debian has no Helm, and its makers publish
# none on PyPI or npm. So it comes from the PATH, or from conda-forge where micromamba is installed.
helm_of() {
    # shellcheck disable=SC2154 # lib.bash sets it
    local prefix="$tools/helm-$1"
    if [[ "$(helm version --short 2>/dev/null)" == "v${1%%.*}."* ]]; then
        command -v helm
        return
    fi
    [[ -x "$prefix/bin/helm" ]] ||
        timeout 240 micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge "kubernetes-helm=$1" >/dev/null 2>&1 ||
        return 1
    echo "$prefix/bin/helm"
}

# check_chart PYTHON
check_chart() {
    local version helm helms="" isolated=(unshare --mount --net --pid --fork --kill-child --mount-proc)
    for version in 3.19.0 4.2.0; do
        if helm="$(helm_of "$version")"; then
            helms+="${helms:+:}$helm"
        else
            skip "deploy/check: no Helm ${version%%.*} and no micromamba, so the chart is not checked with it"
        fi
    done
    [[ -n "$helms" ]] || return 0
    local python=(env "HELMS=$helms" PYTHONDONTWRITEBYTECODE=1 "$1") rendered=(Chart) running=(Short)
    ! command -v kubectl >/dev/null || rendered+=(Kustomize)
    ((!${FLOTTE_LONG:-0})) || running+=(Long)
    STEP_SECONDS=300 step "chart: schemas, refusals, and the kustomize base" \
        "${python[@]}" tests/deploy/kubernetes/rendered.py "${rendered[@]}" || true
    if ((EUID == 0)) && need ip >/dev/null 2>&1 && "${isolated[@]}" true 2>/dev/null; then
        STEP_SECONDS=$((300 + ${FLOTTE_LONG:-0} * 900)) step "chart: install, rolling restart and scaling under load" \
            "${isolated[@]}" "${python[@]}" tests/deploy/kubernetes/running.py "${running[@]}" || true
    else
        skip "deploy/check: no root or no namespaces, so the processes of the chart are not run"
    fi
}
