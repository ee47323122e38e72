# Names what failed in a run of tests/run, and remembers it for `--failed`. Sourced, never run.
# $failed_file has the options of that run in its first line. Each further line is "STAGE" or "STAGE TEST".
# shellcheck shell=bash

# shellcheck disable=SC2154 # tools.bash sets it
failed_file="$target/tests/failed"
failures=()
to_repeat=()

# note_failures STAGE STATUS: notes each failed test of a stage. Only the logs of their nodes stay.
note_failures() {
    local stage="$1" log="$FLOTTE_RUN_DIR/log/$1" nodes="$FLOTTE_RUN_DIR/nodes/$1" tests test line noted="${#failures[@]}"
    # libtest ends with a list of the failed tests. A name with spaces is that of a documentation test.
    mapfile -t tests < <(awk '/^failures:$/ { is_list = 1; next } is_list && /^    [^ ]+$/ { print $1; next } { is_list = 0 }' "$log"*)
    for test in "${tests[@]}"; do
        note_failure "$stage" "$test" "$(first_panic "$test" "$log"*)" "$test"
    done
    # The other stages print "FAIL STEP: ERROR", or the error in the next line.
    while IFS= read -r line; do
        note_failure "$stage" "${line%%$'\t'*}" "${line#*$'\t'}"
    done < <(awk '/^FAIL / && ++count <= 20 {
        $0 = substr($0, 6); if (!sub(/: /, "\t")) { name = $0; getline; $0 = name "\t" $0 }; print
    }' "$log"*)
    if (($2 == 124 || $2 == 137)); then
        note_failure "$stage" "" "it did not end within $(seconds_max "$stage") s"
    elif line="$(grep -aE '^error: .* ended with' "$log" | grep -v 'with 101:' | sed -n 1p)" || ((${#failures[@]} == noted)); then
        note_failure "$stage" "" "${line:-$(first_error "$log")}"
    elif ((${#tests[@]})) && [[ -d "$nodes" ]]; then
        for line in "$nodes"/*; do
            [[ " ${tests[*]} " == *" ${line##*/} "* ]] || rm -rf "$line"
        done
    fi
}

# note_failure STAGE NAME ERROR [TEST]: TEST is given if it can run alone.
note_failure() {
    local nodes="$FLOTTE_RUN_DIR/nodes/$1${4:+/$4}" text
    # shellcheck disable=SC2154 # tests/run sets it
    printf -v text 'FAILED %s\n    %.400s\n    repeat: %s' "$1${2:+: $2}" "$3" "tests/run ${options:+$options }$1${4:+ --test $4}"
    [[ ! -d "$nodes" ]] || text+=$'\n'"    logs of the nodes: ${nodes#"$PWD/"}"
    failures+=("$text")
    to_repeat+=("$1${4:+ $4}")
}

# first_panic TEST LOG...: the place and the message of the first panic of a test.
first_panic() {
    awk -v test="$1" '
        $0 == "---- " test " stdout ----" { is_output = 1; next }
        /^---- .* stdout ----$/ { is_output = 0 }
        /^thread \047.* panicked at .*:$/ && (is_output || index($0, "\047" test "\047")) { place = $NF; getline; print place, $0; exit }
        is_output && /^(Error:|note: test did not panic)/ { print; exit }
    ' "${@:2}"
}

# The first line of a log that looks like an error, or its last line.
first_error() {
    grep -am1 -E '^(error(\[|:)|Diff in|In .* line [0-9]+:)' "$1" || grep -a . "$1" | tail -n 1 || true
}

# Prints the failures, and saves them for `--failed`.
list_failures() {
    ((${#failures[@]})) || return 0
    printf '%s\n' "${failures[@]}" "To run all of them again: tests/run --failed"
    printf '%s\n' "$options" "${to_repeat[@]}" >"$failed_file"
}

# Adds the saved failures to `named` and `wanted`. A stage that failed as a whole runs all its tests.
read_failures() {
    local stage test whole=()
    while read -r stage test; do
        [[ " ${named[*]} " == *" $stage "* ]] || named+=("$stage")
        [[ -n "$test" ]] || whole+=("$stage")
        wanted["$stage"]+="$test"$'\n'
    done < <(tail -n +2 "$failed_file")
    for stage in "${whole[@]}"; do
        wanted["$stage"]=
    done
}
