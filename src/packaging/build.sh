#!/usr/bin/env bash
# Builds the server that `make dist` packages, as target/optimized/ARCHITECTURE/holdfast.
#
#   build.sh ARCHITECTURE TRAINING_COMMAND...
#
# For this machine's architecture, it builds twice. The training command runs the first binary,
# which it finds in HOLDFAST_PROGRAM, and the compiler optimizes the second for what that run did.
# A profile fits only one architecture, so a cross build has none.
set -euo pipefail
cd "$(dirname "$0")/../.."
source src/packaging/architecture.sh

architecture=${1:?usage: build.sh ARCHITECTURE TRAINING_COMMAND...}
use_architecture "$architecture"
directory=$PWD/target/optimized/$architecture
built=$directory/$triple/release/holdfast
conda_rust=$(sed -En 's/^rust-version = "(.*)"/\1/p' Cargo.toml)

# Adds a part of the toolchain with rustup. Without rustup, it puts the programs of some
# conda-forge packages on PATH.
add_part() { # rustup-subcommand part folder package...
    local prefix=$PWD/target/tools/$3
    if command -v rustup > /dev/null && rustup "$1" add "$2"; then
        return
    fi
    if [[ ! -f $prefix/installed ]]; then
        need micromamba "install it, or run 'rustup $1 add $2'"
        rm -rf "$prefix"
        micromamba create --yes --prefix "$prefix" --override-channels \
            --channel conda-forge "${@:4}"
        touch "$prefix/installed"
    fi
    PATH=$prefix/bin:$PATH
}

# With `--target`, the flags do not reach build scripts and macros. In their encoded form, a path
# may contain spaces.
build() { # rustc-flag
    local flags
    read -ra flags <<< "${RUSTFLAGS:-}"
    CARGO_ENCODED_RUSTFLAGS=$(printf '%s\x1f' "$1" "${flags[@]}" | head -c -1) \
        CARGO_PROFILE_RELEASE_LTO=thin cargo build --release --locked --package holdfast \
        --target "$triple" --target-dir "$directory"
}

cross_build() {
    if [[ ! -d $(rustc --print target-libdir --target "$triple") ]]; then
        add_part target "$triple" "rust-$conda_rust-$architecture" \
            "rust=$conda_rust" "rust-std-$triple=$conda_rust"
    fi
    build "-Clinker=${tool_prefix}gcc"
}

guided_build() { # training-command...
    local llvm counts=$directory/counts merged
    # The format of the counts changes with LLVM, so the tool must match the compiler.
    llvm=$(rustc --version --verbose | sed -En 's/^LLVM version: ([0-9]+).*/\1/p')
    PATH=$(rustc --print target-libdir)/../bin:$PATH
    [[ $(llvm-profdata --version 2> /dev/null) == *"version $llvm."* ]] ||
        add_part component llvm-tools "llvm-$llvm" "llvm-tools=$llvm"

    build "-Cprofile-generate=$counts"
    rm -rf "$counts" "$directory"/*.profdata
    HOLDFAST_PROGRAM=$built "$@"
    # Cargo rebuilds when a flag changes, but not when the file that it names does.
    merged=$directory/$(date +%s).profdata
    llvm-profdata merge --output "$merged" "$counts"
    build "-Cprofile-use=$merged"
}

if [[ $tool_prefix ]]; then
    cross_build
else
    guided_build "${@:2}"
fi
cp "$built" "$directory/holdfast"
