#!/usr/bin/env bash
# Builds and tests a copy of the workspace without its lock file. Another project that depends on
# these crates resolves their dependencies itself, and so does `cargo install` without --locked.
set -euo pipefail
cd "$(dirname "$0")/../.."
tree=target/newest/tree

rm -rf $tree
mkdir -p $tree
git ls-files -z ':!Cargo.lock' | tar -c --null --files-from=- | tar -x --touch -C $tree
cd $tree
cargo generate-lockfile
cargo check --workspace --all-targets --target-dir ..
cargo test --workspace --lib --target-dir .. -- --quiet
