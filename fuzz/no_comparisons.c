/* Empty replacements for libFuzzer's comparison hooks; see instrument.sh. */
#include <stdint.h>

void __wrap___sanitizer_cov_trace_cmp8(uint64_t left, uint64_t right) {}
void __wrap___sanitizer_cov_trace_const_cmp8(uint64_t left, uint64_t right) {}
