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
    # This target's input consists of one-byte opcodes and arguments, so recording 64-bit
    # comparisons cannot guide it. Replacing the hooks at link time avoids a second build.
    if [ "${CARGO_BIN_NAME:-}" = operations ]; then
        set -- "$@" -Clink-arg=-O2 -Clink-arg="$CARGO_MANIFEST_DIR/no_comparisons.c" \
            -Clink-arg=-Wl,--wrap=__sanitizer_cov_trace_cmp8,--wrap=__sanitizer_cov_trace_const_cmp8
    fi
    exec "$@" -Cpasses=sancov-module \
        -Cllvm-args=-sanitizer-coverage-level=4 \
        -Cllvm-args=-sanitizer-coverage-inline-8bit-counters \
        -Cllvm-args=-sanitizer-coverage-pc-table \
        -Cllvm-args=-sanitizer-coverage-trace-compares
    ;;
esac
exec "$@"
