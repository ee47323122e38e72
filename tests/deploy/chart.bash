# The checks of the Helm chart, for `chart` and `check`. Sourced after lib.bash, never run.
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

# Sets `python` to the command that runs the checks of the chart. A missing tool counts as a skip.
chart_tools() {
    local version helm helms="" log
    if ! log="$(python_tools 2>&1)"; then
        skip "the chart: no tools from PyPI (${log##*$'\n'})"
        return 1
    fi
    for version in 3.19.0 4.2.0; do
        if helm="$(helm_of "$version")"; then
            helms+="${helms:+:}$helm"
        else
            skip "the chart: no Helm ${version%%.*} and no micromamba"
        fi
    done
    python=(env "HELMS=$helms" PYTHONDONTWRITEBYTECODE=1 "$tools/venv/bin/python")
    [[ -n "$helms" ]]
}

# This only computes, so it takes the processor time that other stages leave.
render_chart() {
    local rendered=(Chart) idle=(chrt --idle 0)
    chart_tools || return 0
    "${idle[@]}" true || idle=(nice -n 19)
    ! command -v kubectl >/dev/null || rendered+=(Kustomize)
    STEP_SECONDS=1400 step "chart: schemas, refusals, and the kustomize base" \
        "${idle[@]}" "${python[@]}" tests/deploy/kubernetes/rendered.py "${rendered[@]}" || true
}

run_chart() {
    local running=(Short) isolated=(unshare --mount --net --pid --fork --kill-child --mount-proc)
    chart_tools || return 0
    ((!${FLOTTE_LONG:-0})) || running+=(Long)
    if ((EUID == 0)) && need ip >/dev/null 2>&1 && "${isolated[@]}" true 2>/dev/null; then
        STEP_SECONDS=$((300 + ${FLOTTE_LONG:-0} * 900)) step "chart: install, rolling restart and scaling under load" \
            "${isolated[@]}" "${python[@]}" tests/deploy/kubernetes/running.py "${running[@]}" || true
    else
        skip "deploy/check: no root or no namespaces, so the processes of the chart are not run"
    fi
}
