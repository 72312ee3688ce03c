#!/usr/bin/env bash
# The schedules of `make test` and `make test-rest`. Each stage is a make target and also
# runs alone.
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

# Tests that wait for real timers run one stage at a time and come first for the CPU.
# The untimed lane starts without Cargo, so that `unit` need not wait for its lock.
case ${1:-} in
test)
    prepare() { stages 0 venv; }
    timed() { stages 0 unit clients-bao jepsen-short archive-short; }
    untimed() { stages 19 sim-short replay-short ${BESIDE:-} loom; }
    ;;
test-rest)
    prepare() { stages 0 tools clients-collect; }
    timed() { stages 0 clients-rest lint-ui audit mutants-short; }
    untimed() { stages 19 lint release-tests docs lint-standalone lint-packages; }
    ;;
*)
    echo "usage: $0 test|test-rest" >&2
    exit 2
    ;;
esac

build() { stages 0 unit-build; }
stages 0 basic-tools
passing && overlap build prepare
if passing; then
    built=(--assume-old=unit-build)
    overlap timed untimed
fi

echo "=== durations (stages overlap)"
cat "$scratch/times"
printf '%-22s %4d s\n' total $SECONDS
passing
