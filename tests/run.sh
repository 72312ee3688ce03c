#!/usr/bin/env bash
# The schedule of `make test`. Each stage is a make target and also runs alone.
set -uo pipefail
cd "$(dirname "$0")/.."

scratch=$(mktemp -d) || exit 1
trap 'rm -rf "$scratch"' EXIT

# Targets that later stages must not rebuild: they would wait for Cargo's lock.
built=()
exit_status=0

stages() { # niceness stage...
    local stage result seconds user system TIMEFORMAT='%0R %0U %0S'
    for stage in "${@:2}"; do
        echo "=== $stage"
        result=ok
        { time nice -n "$1" "${MAKE:-make}" --no-print-directory "${built[@]}" "$stage" 2>&1; } \
            2> "$scratch/$stage" || result=FAILED
        read -r seconds user system < <(tail -n 1 "$scratch/$stage")
        printf 'stage %-16s %4d s, CPU %4d s  %s\n' "$stage" "$seconds" $((user + system)) $result \
            >> "$scratch/times"
    done
}

# Runs two lanes at once and prints the second one's output afterwards. Unlike a
# background job, a pipeline stops as a whole on Ctrl-C.
overlap() { # function function
    # A lane that is killed records no failure of its own.
    "$2" > "$scratch/log" 2>&1 | "$1" || exit_status=1
    cat "$scratch/log"
}

passing() {
    ((exit_status == 0)) && [[ -s $scratch/times ]] && ! grep -q FAILED "$scratch/times"
}

builds() {
    stages 0 server unit-build
}

# These do not need the lock on Cargo's build directory.
tools_and_models() {
    stages 0 tools
    stages 19 loom lint-ui audit
}

# These wait for real timers, so they run one at a time and come first for the CPU.
timed_tests() {
    stages 0 clients unit jepsen-short archive-short mutants-short
}

untimed_checks() {
    stages 19 lint docs lint-standalone sim-short
}

stages 0 system-tools
passing && overlap builds tools_and_models
if ! grep -qE '^stage (system-tools|tools|server|unit-build) .* FAILED' "$scratch/times"; then
    built=(--assume-old=server --assume-old=tools --assume-old=unit-build)
    overlap timed_tests untimed_checks
fi

echo "=== durations (stages overlap)"
cat "$scratch/times"
printf '%-22s %4d s\n' total $SECONDS
passing
