#!/usr/bin/env bash
# Runs `jepsen run` once per configuration: matrix.sh JEPSEN STORE SEED [ARGUMENT...]
# With OLD_SERVER set to an earlier release, it also runs a mixed-version cluster.
set -u
jepsen=$1 store=$2 seed=$3 common=("${@:4}") status=0
trap 'exit 255' INT TERM

run() { # name argument...
    echo "=== $1"
    "$jepsen" run --store "$store/$1-$seed" --seed $((seed++)) "${@:2}" "${common[@]}"
    local code=$?
    # No later outcome hides a violation.
    ((code != 0 && status != 1)) && status=$code
}

run non-voters --nodes 5 --non-voters 2
run lease      --nodes 3 --read-mode lease --wal-io mmap
run postgresql --nodes 3 --storage postgresql
run restore    --nodes 4 --non-voters 1 --workload snapshot,membership,watch
run five       --nodes 5 --non-voters 0 --overlap 3 --snapshot-threshold 100
run single     --nodes 2 --non-voters 1
run points     --nodes 3 --workload point-in-time \
    --nemesis kill,pause,partition,seal,transfer,rotate,member
run accounts   --nodes 3 --workload accounts \
    --nemesis kill,pause,partition,seal,transfer,rotate,member
run dr         --nodes 3 --workload dr
[[ ${OLD_SERVER:-} ]] && run mixed --nodes 3 --old-server "$OLD_SERVER"
exit $status
