// Measures the CPU time for which threads other than the main thread hold the interpreter lock.
// CPython signals one condition when a thread takes the lock, and another when the thread drops it. LD_PRELOAD puts this
// function in between.
#define Py_BUILD_CORE
#include <Python.h>
#include <dlfcn.h>
#include <internal/pycore_runtime.h>
#pragma weak _PyRuntime
#define GIL _PyRuntime._main_interpreter._gil

long held_ns, takes;  // only the holder of the lock changes these
static __thread long taken_at;
static __thread enum { UNKNOWN, MAIN, OTHER } thread_kind;

static long cpu_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
    return now.tv_sec * 1000000000L + now.tv_nsec;
}

int pthread_cond_signal(pthread_cond_t *condition) {
    static int (*real_signal)(pthread_cond_t *);
    if (!real_signal) real_signal = dlsym(RTLD_NEXT, "pthread_cond_signal");
    if (thread_kind == UNKNOWN) thread_kind = gettid() == getpid() ? MAIN : OTHER;
    if (thread_kind == MAIN) return real_signal(condition);

    if (taken_at && condition == &GIL.cond) held_ns += cpu_ns() - taken_at;
    int code = real_signal(condition);
    if (condition == &GIL.switch_cond) {
        taken_at = cpu_ns();
        takes++;
    }
    return code;
}
