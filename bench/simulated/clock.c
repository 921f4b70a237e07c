/* Preloaded into Mooncake's master: std::chrono::system_clock::now(), by which leases end, reads a simulated clock.
 * CLOCK_FILE holds the nanoseconds that clock.py writes. The master's other clocks stay real. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>

#define SECOND 1000000000LL

static _Atomic int64_t *simulated_ns;
static _Atomic int64_t readings; /* Each reading adds a nanosecond, so the uses within a step keep their order. */
static _Thread_local int64_t reached; /* The end of a pause. Its caller reads the clock to learn that the pause is over. */

int64_t system_clock_now(void) __asm__("_ZNSt6chrono3_V212system_clock3nowEv");
int64_t system_clock_now(void) {
    int64_t deadline = reached;
    reached = 0;
    return deadline ? deadline : *simulated_ns + readings++;
}

/* Mooncake 0.3.15 pauses between evictions by this clock, which stands still. So a short pause passes in real time. */
int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *until) {
    int64_t deadline = until->tv_sec * SECOND + until->tv_nsec, left = deadline - *simulated_ns;
    if (llabs(left) > SECOND) return pthread_cond_clockwait(condition, mutex, CLOCK_REALTIME, until);
    struct timespec end;
    clock_gettime(CLOCK_MONOTONIC, &end);
    int64_t end_ns = end.tv_sec * SECOND + end.tv_nsec + left;
    end = (struct timespec){end_ns / SECOND, end_ns % SECOND};
    int result = pthread_cond_clockwait(condition, mutex, CLOCK_MONOTONIC, &end);
    if (result == ETIMEDOUT) reached = deadline;
    return result;
}

__attribute__((constructor)) static void map_clock(void) {
    simulated_ns = mmap(NULL, sizeof *simulated_ns, PROT_READ, MAP_SHARED, open(CLOCK_FILE, O_RDONLY | O_CLOEXEC), 0);
    if (simulated_ns == MAP_FAILED) abort();
}
