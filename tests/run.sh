#!/usr/bin/env bash
# The schedule of `make test`. Each stage is a make target and also runs alone.
set -uo pipefail
cd "$(dirname "$0")/.."

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

# Targets that later stages must not rebuild: they would wait for Cargo's lock.
built=()

stages() { # niceness stage...
    local stage begin result
    for stage in "${@:2}"; do
        echo "=== $stage"
        begin=$SECONDS result=ok
        nice -n "$1" "${MAKE:-make}" --no-print-directory "${built[@]}" "$stage" || result=FAILED
        printf 'stage %-16s %4d s  %s\n' "$stage" $((SECONDS - begin)) $result >> "$scratch/times"
    done
}

# Runs the first stage while the others use the CPU time that it leaves. Unlike a
# background job, a pipeline stops as a whole on Ctrl-C.
overlap() { # stage other...
    stages 19 "${@:2}" > "$scratch/log" 2>&1 | stages 0 "$1"
    cat "$scratch/log"
}

passing() {
    ! grep -q FAILED "$scratch/times"
}

stages 0 system-tools
passing && overlap tools server
if passing; then
    built=(--assume-old=server --assume-old=tools)
    stages 0 unit-build
    built+=(--assume-old=unit-build)
    # The client tests mostly wait. Only stages that write little to disk run beside them.
    overlap clients lint lint-ui docs sim-short loom audit lint-standalone
    stages 0 unit
    overlap jepsen-short mutants-short
    stages 0 archive-short
fi

echo "=== durations (stages overlap)"
cat "$scratch/times"
printf '%-22s %4d s\n' total $SECONDS
passing
