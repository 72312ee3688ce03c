#!/usr/bin/env bash
# Checks this tree against the released commit. Usage: run.sh [STEP...] (default: all)
#
#   build    build the released server from git
#   callers  compile the released jepsen and fuzz crates against this tree's library
#   upgrade  upgrade a running cluster node by node under load
#
# HOLDFAST_RELEASED  a released binary to use instead of building one
# HOLDFAST_PROGRAM   this tree's binary (default: the release build in CARGO_TARGET_DIR)
# COMPAT_DIR         scratch directory (default: compat in CARGO_TARGET_DIR)
set -euo pipefail
cd "$(dirname "$0")/../.."

commit=95290b919b034f34a5762cdd756d8f207aa09d0f
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
scratch=$(realpath -m "${COMPAT_DIR:-$target/compat}")

extract() { # directory [path...]
    mkdir -p "$1"
    git archive "$commit" "${@:2}" | tar -x -C "$1"
}

# Cargo cannot tell two checkouts apart in one target directory, so the released
# sources get their own, seeded with the dependencies that are already built.
scratch_cargo() { # directory argument...
    if [[ ! -d $scratch/target && -d $target/release/deps ]]; then
        mkdir -p "$scratch/target/release"
        tar -c --format=posix -C "$target/release" --exclude='*holdfast*' --exclude='*jepsen*' \
            .fingerprint build deps | tar -x -C "$scratch/target/release"
    fi
    # This tree's profile, so that they are reused. The released server need not be fast.
    { sed -n '/^\[profile.release/,/^$/p' Cargo.toml | sed 's/^\[profile.release\]$/&\ndebug = false/'
        echo 'holdfast.opt-level = 0'; } > "$scratch/profile.toml"
    (cd "$1" && cargo "${@:2}" --release --config "$scratch/profile.toml" --target-dir "$scratch/target")
}

build() {
    [[ -z ${HOLDFAST_RELEASED:-} ]] || return 0
    extract "$scratch/released"
    scratch_cargo "$scratch/released" build --locked --features postgresql --bin holdfast
}

callers() {
    local tree=$scratch/callers
    extract "$tree" jepsen fuzz
    # Type-checking does not need libFuzzer's C++ runtime.
    sed -i -e "s|path = \"..\"|path = \"$PWD\"|" -e '/^\[workspace\]/d' \
        -e 's|^libfuzzer-sys = \(.*\)|libfuzzer-sys = { version = \1, default-features = false }|' \
        "$tree"/{jepsen,fuzz}/Cargo.toml
    printf '[workspace]\nmembers = ["jepsen", "fuzz"]\nresolver = "3"\n' > "$tree/Cargo.toml"
    cp Cargo.lock "$tree"
    scratch_cargo "$tree" check --workspace --all-targets
}

upgrade() {
    HOLDFAST_RELEASED=${HOLDFAST_RELEASED:-$scratch/target/release/holdfast} \
    HOLDFAST_PROGRAM=${HOLDFAST_PROGRAM:-$target/release/holdfast} \
    PYTHONPATH=tests/clients pytest -c tests/clients/pytest.ini tests/compat/test_upgrade.py
}

(($#)) || set -- build callers upgrade
for step; do
    case $step in
        build | callers | upgrade) echo "=== compat: $step"; "$step" ;;
        *) echo "unknown step $step: expected build, callers or upgrade" >&2; exit 2 ;;
    esac
done
