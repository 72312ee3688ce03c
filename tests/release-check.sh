#!/usr/bin/env bash
# Runs the given make targets in turn, and prints a table of their results.
# It skips a target that has passed on the same code, so an interrupted run resumes.
set -uo pipefail
cd "$(dirname "$0")/.."
trap 'exit 130' INT TERM

if [[ $(git status --porcelain) ]]; then
    echo "release-check: commit your changes first, so that the results belong to a commit" >&2
    exit 2
fi
# The manual records the results, so a change to it keeps them.
code=$(git ls-tree -r HEAD | grep -vE $'\tdocs/|\\.md$' | git hash-object --stdin)
results=target/release-check/${code:0:12}
mkdir -p "$results"

sizes=(SEEDS MODEL_SECONDS JEPSEN_SECONDS FUZZ_SECONDS FUZZ_TARGETS FUZZ_SANITIZER OPERATOR_SECONDS
    DIFFERENTIAL_SEEDS FLOOD_SECONDS OPENAPI_EXAMPLES MUTANTS OPERATOR DR BINARY TESTS)
status=0
for target; do
    [[ -e $results/$target.passed ]] && continue
    echo "running make $target; log: $results/$target.log"
    begun=$SECONDS
    # A variable could shorten a campaign.
    if (unset MAKEFLAGS "${sizes[@]}" && make "$target") > "$results/$target.log" 2>&1; then
        echo "passed at $(git rev-parse --short HEAD) in $((SECONDS - begun)) s" > "$results/$target.passed"
    else
        tail -n 20 "$results/$target.log"
        status=1
    fi
done

for target; do
    printf '%-16s %s\n' "$target" "$(cat "$results/$target.passed" 2> /dev/null || echo FAILED)"
done
exit $status
