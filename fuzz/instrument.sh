#!/bin/sh
# A RUSTC_WRAPPER that adds libFuzzer's coverage instrumentation to Holdfast's own
# crates. Instrumenting checksums and ciphers too would slow every execution down
# without guiding the search. FUZZ_SANITIZER adds a sanitizer to the same crates.
case ${CARGO_PKG_NAME:-} in
holdfast*)
    if [ -n "${FUZZ_SANITIZER:-}" ]; then
        export RUSTC_BOOTSTRAP=1
        set -- "$@" -Zsanitizer="$FUZZ_SANITIZER" -Cunsafe-allow-abi-mismatch=sanitizer
    fi
    set -- "$@" --cfg fuzzing -Cdebug-assertions -Coverflow-checks
    # Coverage of the simulated disk would only reward inputs that write more.
    [ "$CARGO_PKG_NAME" = holdfast-disk ] && exec "$@"
    exec "$@" -Cpasses=sancov-module \
        -Cllvm-args=-sanitizer-coverage-level=4 \
        -Cllvm-args=-sanitizer-coverage-inline-8bit-counters \
        -Cllvm-args=-sanitizer-coverage-pc-table \
        -Cllvm-args=-sanitizer-coverage-trace-compares
    ;;
esac
exec "$@"
