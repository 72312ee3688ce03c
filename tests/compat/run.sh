#!/usr/bin/env bash
# Checks this tree against each released commit. Usage: run.sh [STEP...] (default: all)
#
#   build    build the released server from git
#   callers  compile the jepsen and fuzz crates of 0.1.0 against this tree's library
#   upgrade  upgrade running clusters from the released server, and downgrade them again
#   replay   only when named: build 0.3.0 for `jepsen replay`, as holdfast-0.3.0 in COMPAT_DIR
#
# HOLDFAST_RELEASED_<commit>  that release's binary, to use instead of building one
# HOLDFAST_RELEASED           the same as HOLDFAST_RELEASED_95290b9
# HOLDFAST_PROGRAM            this tree's binary (default: the release build in CARGO_TARGET_DIR)
# COMPAT_DIR                  scratch directory (default: compat in CARGO_TARGET_DIR)
set -euo pipefail
cd "$(dirname "$0")/../.."

# Each release's name in testdata, and its commit.
releases=(
    95290b9:95290b919b034f34a5762cdd756d8f207aa09d0f
    e4c60fc:e4c60fc9c7c1308b6d909c7be94be7516589591d
    e18621d5:e18621d558c82a5d31a4ef38d34117501578d97e
    cd6b7ffa:cd6b7ffa76472ad1721b9833da8f88496b79ad60
)
: "${HOLDFAST_RELEASED_95290b9:=${HOLDFAST_RELEASED:-}}"
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
scratch=$(realpath -m "${COMPAT_DIR:-$target/compat}")

extract() { # directory [path...]
    mkdir -p "$1"
    # Fresh times make Cargo rebuild what the other release left in the target directory.
    git archive "$commit" "${@:2}" | tar -x --touch -C "$1"
}

# Cargo cannot tell two checkouts apart in one target directory, so the released
# sources get their own, seeded with the dependencies that are already built.
scratch_cargo() { # directory argument...
    if [[ ! -d $scratch/target && -d $target/release/build ]]; then
        mkdir -p "$scratch/target/release"
        tar -c --format=posix -C "$target/release" --exclude='*holdfast*' --exclude='*jepsen*' \
            build | tar -x -C "$scratch/target/release"
    fi
    # This tree's profile, so that they are reused. The released server need not be fast.
    sed -n '/^\[profile.release/,/^$/p' Cargo.toml | sed 's/^\[profile.release\]$/&\ndebug = false/' \
        > "$scratch/profile.toml"
    sed -n "s/^name = \"\(holdfast.*\)\"/profile.release.package.\1.opt-level = ${level:-0}/p" \
        "$1/Cargo.lock" > "$scratch/unoptimized.toml"
    (cd "$1" && cargo "${@:2}" --release --config "$scratch/profile.toml" \
        --config "$scratch/unoptimized.toml" --target-dir "$scratch/target")
}

build() {
    local given=HOLDFAST_RELEASED_$release
    [[ -z ${!given:-} && ! -x $scratch/$release/holdfast ]] || return 0
    extract "$scratch/$release"
    scratch_cargo "$scratch/$release" build --locked --features postgresql --bin holdfast
    cp "$scratch/target/release/holdfast" "$scratch/$release"
}

# The scheduler sees only the system calls that pass through libc.
replay() {
    [[ $release = cd6b7ffa && ! -x $scratch/holdfast-0.3.0 ]] || return 0
    extract "$scratch/$release"
    level=1 scratch_cargo "$scratch/$release" build --locked --features rustix/use-libc --bin holdfast
    cp "$scratch/target/release/holdfast" "$scratch/holdfast-0.3.0"
}

callers() {
    # In later releases these crates use the internal ones, which promise nothing.
    [[ $release =~ ^(95290b9|e4c60fc)$ ]] || return 0
    local tree=$scratch/callers-$release
    # The fuzz targets include test code from the crates.
    extract "$tree" jepsen fuzz $(git ls-tree --name-only "$commit" src/consensus/tests)
    # Type-checking does not need libFuzzer's C++ runtime.
    sed -i -e "s|path = \"\.\.|path = \"$PWD|" -e '/^\[workspace\]/d' \
        -e 's|^libfuzzer-sys = \(.*\)|libfuzzer-sys = { version = \1, default-features = false }|' \
        "$tree"/{jepsen,fuzz}/Cargo.toml
    printf '[workspace]\nmembers = ["jepsen", "fuzz"]\nresolver = "3"\n' > "$tree/Cargo.toml"
    # What the released crates inherit from their workspace.
    git show "$commit:Cargo.toml" | awk '/^\[/ { copy = /^\[workspace\./ } copy' |
        sed "s|path = \"src/|path = \"$PWD/src/|" >> "$tree/Cargo.toml"
    cp Cargo.lock "$tree"
    scratch_cargo "$tree" check --workspace --all-targets
}

upgrade() {
    local given=HOLDFAST_RELEASED_$release
    HOLDFAST_RELEASED=${!given:-$scratch/$release/holdfast} \
    HOLDFAST_PROGRAM=${HOLDFAST_PROGRAM:-$target/release/holdfast} \
    PYTHONPATH=tests/clients pytest -c tests/clients/pytest.ini tests/compat/test_upgrade.py \
        -k "$release"
}

(($#)) || set -- build callers upgrade
for step; do
    [[ $step =~ ^(build|callers|upgrade|replay)$ ]] ||
        { echo "unknown step $step: expected build, callers, upgrade or replay" >&2; exit 2; }
    for pinned in "${releases[@]}"; do
        release=${pinned%:*} commit=${pinned#*:}
        echo "=== compat: $step $release"
        "$step"
    done
done
