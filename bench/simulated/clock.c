/* Preloaded into Mooncake's master: std::chrono::system_clock::now(), by which leases end, reads a simulated clock.
 * CLOCK_FILE holds the nanoseconds that clock.py writes. The master's other clocks stay real. */
#include <fcntl.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>

static _Atomic int64_t *simulated_ns;
static _Atomic int64_t readings; /* Each reading adds a nanosecond, so the uses within a step keep their order. */

int64_t system_clock_now(void) __asm__("_ZNSt6chrono3_V212system_clock3nowEv");
int64_t system_clock_now(void) { return *simulated_ns + readings++; }

__attribute__((constructor)) static void map_clock(void) {
    simulated_ns = mmap(NULL, sizeof *simulated_ns, PROT_READ, MAP_SHARED, open(CLOCK_FILE, O_RDONLY | O_CLOEXEC), 0);
    if (simulated_ns == MAP_FAILED) abort();
}
