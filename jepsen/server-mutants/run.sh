#!/usr/bin/env bash
# Builds a server with each patch and expects `jepsen run` or `jepsen replay` to report a violation:
# run.sh JEPSEN [NAME...]. `make server-mutants` calls it from the repository's root.
set -euo pipefail
jepsen=$1 patches=$PWD/jepsen/server-mutants work=target/server-mutants
config=$PWD/target/checked.toml missed=0
shift
(($#)) || set -- $(basename --suffix .patch "$patches"/*.patch)

# The copy keeps its own build directory, so no other build can pick up a mutant.
mkdir -p $work/tree
rm -rf $work/tree/{docs,src,jepsen}
cp -r Cargo.toml Cargo.lock docs src jepsen $work/tree
if [[ ! -d $work/tree/target && -d target/release/build ]]; then
    mkdir -p $work/tree/target/release
    tar -c --format=posix -C target/release --exclude='*holdfast*' --exclude='*jepsen*' \
        build | tar -x -C $work/tree/target/release
fi

for name; do
    patch=$patches/$name.patch
    git apply --directory $work/tree "$patch"
    (cd $work/tree && cargo build --quiet --locked --release --config "$config" \
        --target-dir target --workspace --bin holdfast)
    git apply --directory $work/tree --reverse "$patch"

    # Without arguments, a default run has two minutes. The unoptimized server replays slowly.
    limit=120 command=run arguments=()
    if grep -q '^# replay: ' "$patch"; then
        limit=900 command=replay
        read -ra arguments < <(sed -n 's/^# replay: /--no-shrink /p' "$patch")
    elif grep -q '^# run: ' "$patch"; then
        limit=0
        read -ra arguments < <(sed -n 's/^# run: /--time-limit 30 --rate 500 /p' "$patch")
    fi
    rm -rf "${work:?}/$name"
    begin=$SECONDS code=0
    timeout --foreground $limit "$jepsen" $command --server $work/tree/target/release/holdfast \
        --store "$work/$name" "${arguments[@]}" > "$work/$name.log" 2>&1 || code=$?
    if ((code == 1)); then
        echo "$name: caught in $((SECONDS - begin)) s: $(grep -m 1 -e ^Invalid -e INVALID "$work/$name.log")"
    else
        echo "$name: NOT CAUGHT (exit code $code); see $work/$name.log"
        missed=1
    fi
done
exit $missed
