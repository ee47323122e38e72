# Runs the phases of tests/run, shows their progress, and counts the results. Sourced, never run.
# Each stage has its log in $FLOTTE_RUN_DIR/log, and small files about its state in $FLOTTE_RUN_DIR/state.
# shellcheck shell=bash

# Without a terminal, a line of progress is printed this often.
progress_interval_s=15
row_format='%-12s %-12s %7s %7s %8s %8s %7s\n'
rows=()
total_passed=0
total_failed=0
chains=()

# run_phase "STAGE STAGE | STAGE": runs the chains side by side, and reports each stage when it ends.
run_phase() {
    local chain texts pending waiting stage shown="$SECONDS"
    IFS='|' read -ra texts <<<"$1"
    read -ra pending <<<"${1//|/ }"
    trap 'kill "${chains[@]}" 2>/dev/null || true; exit 130' INT TERM HUP
    for stage in "${pending[@]}"; do
        rm -f "$FLOTTE_RUN_DIR/state/$stage".*
    done
    chains=()
    for chain in "${texts[@]}"; do
        run_chain "$chain" 9>&- &
        chains+=("$!")
    done
    [[ -t 1 ]] || echo "== $1"
    while ((${#pending[@]})); do
        sleep 0.5
        waiting=()
        # A chain that has died would leave its stages pending for ever.
        if [[ -z "$(jobs -pr)" ]]; then
            for stage in "${pending[@]}"; do
                [[ -s "$FLOTTE_RUN_DIR/state/$stage.ended" ]] || { echo "the stage $stage has no result" >&2 && exit 1; }
            done
        fi
        for stage in "${pending[@]}"; do
            if [[ -s "$FLOTTE_RUN_DIR/state/$stage.ended" ]]; then
                report "$stage"
            else
                waiting+=("$stage")
            fi
        done
        pending=("${waiting[@]}")
        if [[ -t 1 ]]; then
            printf '\r\e[K%.79s' "$(progress "${pending[@]}")"
        elif ((${#pending[@]} && SECONDS - shown >= progress_interval_s)); then
            shown="$SECONDS"
            progress "${pending[@]}"
        fi
    done
    [[ ! -t 1 ]] || printf '\r\e[K'
    wait
}

run_chain() {
    local stage stages state began status running=
    read -ra stages <<<"$1"
    # `timeout` has its own process group, which Ctrl-C does not reach.
    trap 'kill "$running" 2>/dev/null || true; exit 130' TERM HUP
    for stage in "${stages[@]}"; do
        state="$FLOTTE_RUN_DIR/state/$stage" began="$SECONDS" status=0
        rm -f "$FLOTTE_RUN_DIR/log/$stage"{,.*}
        rm -rf "$FLOTTE_RUN_DIR/nodes/$stage"
        touch "$state".{skips,retries} "$FLOTTE_RUN_DIR/log/$stage"
        # shellcheck disable=SC2154 # tests/run sets it
        printf '%s' "${wanted["$stage"]:-}" >"$state.wanted"
        echo "$began" >"$state.began"
        # A separate shell lets the timeout kill the whole stage, and keeps errexit active.
        FLOTTE_STAGE="$stage" FLOTTE_SKIPS="$state.skips" FLOTTE_RETRIES="$state.retries" FLOTTE_NODE_LOGS="$FLOTTE_RUN_DIR/nodes/$stage" \
            timeout --kill-after=10 "$(seconds_max "$stage")" \
            bash -euo pipefail -c "source tests/runner/stages.bash; provide cc; stage_$stage" \
            >>"$FLOTTE_RUN_DIR/log/$stage" 2>&1 </dev/null &
        running=$!
        wait "$running" || status=$?
        echo "$status $((SECONDS - began))" >"$state.ended"
    done
}

# progress STAGE...: one line about those of the stages that run, such as "[2:10] cluster 7 of 31, 42 s".
progress() {
    local stage state log count line=
    for stage; do
        state="$FLOTTE_RUN_DIR/state/$stage" log="$FLOTTE_RUN_DIR/log/$stage"
        [[ -s "$state.began" ]] || continue
        if [[ "$stage" == build ]]; then
            count="$(tail -c 2000 "$log" | grep -aoE '\] [0-9]+/[0-9]+' | tail -n 1 | sed 's/] //; s|/| of |' || true)"
        else
            count="$(cat "$log"* 2>/dev/null | grep -acE '^(ok|FAIL|FAILED)( |$)| \.\.\. (ok|FAILED|ignored.*)$' || true)"
            [[ ! -s "$state.total" ]] || count+=" of $(<"$state.total")"
        fi
        line+="${line:+ | }$stage${count:+ $count}, $((SECONDS - $(<"$state.began"))) s"
    done
    printf '[%d:%02d] %s\n' "$((SECONDS / 60))" "$((SECONDS % 60))" "$line"
}

report() {
    local state="$FLOTTE_RUN_DIR/state/$1" log="$FLOTTE_RUN_DIR/log/$1" status seconds passed failed verdict=ok row
    read -r status seconds <"$state.ended"
    read -r passed failed < <(cat "$log"* | count_results)
    ((status == 0 && failed == 0)) || verdict=FAIL
    ((status != 124 && status != 137)) || verdict="FAIL (time)"
    [[ ! -t 1 ]] || printf '\r\e[K'
    if [[ "$verdict" != ok ]]; then
        # A failed stage counts as one failure even if no test failed.
        ((failed)) || failed=1
        show_failure "$log"
        note_failures "$1" "$status"
    else
        rm -rf "$FLOTTE_RUN_DIR/nodes/$1"
        # shellcheck disable=SC2154 # tests/run sets it
        [[ " ${static_stages[*]} " != *" $1 "* ]] || ((passed)) || passed=1
        ! grep -aq '^note: .* are usual$' "$log" || grep -a '^note: ' "$log"
    fi
    echo "$1: $verdict after $seconds s"
    total_passed=$((total_passed + passed))
    total_failed=$((total_failed + failed))
    # shellcheck disable=SC2059 # the heading shares the format
    printf -v row "$row_format" "$1" "$verdict" "$passed" "$failed" "$(wc -l <"$state.skips")" "$(wc -l <"$state.retries")" "${seconds}s"
    rows+=("$row")
}

# Sums the passed and failed tests in a log: those of libtest, and lines of the form "NAME: N passed, N failed".
count_results() {
    awk '
        /^test result: / || /^[^ ]+: [0-9]+ passed, [0-9]+ failed/ { passed += number("passed"); failed += number("failed") }
        function number(word) {
            return match($0, "[0-9]+ " word) ? substr($0, RSTART) + 0 : 0
        }
        END { print passed + 0, failed + 0 }
    '
}

show_failure() {
    # The line after a panic holds its message.
    grep -ah --no-group-separator -A 1 'panicked at' "$1"* | head -n 40 || true
    grep -ahE '^(test .* FAILED|error(\[|:)|FAIL)' "$1"* | sort -u | head -n 60 || true
    echo "-- the end of ${1#"$PWD/"}"
    tail -n 60 "$1" | sed 's/.*\r//'
}

# summarize SKIPS_MAX: prints the table, the failures and the last line. Fails if a test failed, or if there were more skips than a number allows.
summarize() {
    local skipped
    skipped="$(cat "$FLOTTE_RUN_DIR"/state/*.skips | wc -l)"
    echo
    # shellcheck disable=SC2059 # the rows share the format
    printf "$row_format" stage result passed failed skipped retries time
    printf '%s' "${rows[@]}"
    # shellcheck disable=SC2059
    printf "$row_format" total "" "$total_passed" "$total_failed" "$skipped" "" "${SECONDS}s"
    echo
    cat "$FLOTTE_RUN_DIR"/state/*.skips
    if [[ "$1" != any ]] && ((skipped > $1)); then
        echo "$skipped skips, and this run allows $1"
        total_failed=$((total_failed + 1))
    fi
    list_failures
    echo "$total_passed passed, $total_failed failed, $skipped skipped"
    ((total_failed == 0))
}
