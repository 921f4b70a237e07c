/* Stands in for libcudart and libcuda. It has two devices. The host cannot touch their addresses: it gets SIGSEGV, or EFAULT
 * in a system call. The bytes lie in a second mapping, at a fixed distance. build.py adds the functions that are not here. */
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>

enum { DEVICES = 2, NO_DEVICE = 100, DEVICE_MEMORY = 2, NO_INDEX = -2, WRITES_ORDERING = 118, ORDERED = 100, DMA_BUF = 124 };
enum { NON_BLOCKING = 1, INVALID_CONTEXT = 201, NOT_SUPPORTED = 801 };
#define DEVICE_SPAN (1UL << 37)

/* device.py sets these three. A process without that module, such as the master, sees no device. */
static char *first_address;
long simulated_distance;
static void (*copy)(void *, const void *, size_t);
static __thread int current, has_context;
/* Calls that would open a context on device 0, because their thread has chosen no device. build.py's functions count, too. */
_Atomic long simulated_calls_without_device;
void simulated_needs_context(void) { if (!has_context) simulated_calls_without_device++; }

int simulated_start(void (*on_memcpy)(void *, const void *, size_t)) {
    int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
    char *addresses = mmap(0, DEVICES * DEVICE_SPAN, PROT_NONE, flags, -1, 0);
    char *bytes = mmap(0, DEVICES * DEVICE_SPAN, PROT_READ | PROT_WRITE, flags, -1, 0);
    if (addresses == MAP_FAILED || bytes == MAP_FAILED) return -1;
    first_address = addresses;
    simulated_distance = bytes - addresses;
    copy = on_memcpy;
    return 0;
}

char *simulated_memory_of(int device) { return first_address + device * DEVICE_SPAN; }

int simulated_device_of(const char *address) {
    if (!first_address || address < first_address || address >= simulated_memory_of(DEVICES)) return -1;
    return (address - first_address) / DEVICE_SPAN;
}

static int status(void) { return first_address ? 0 : NO_DEVICE; }

/* The runtime. */
int cudaGetDeviceCount(int *count) { *count = first_address ? DEVICES : 0; return status(); }
int cudaGetDevice(int *device) { *device = current; return 0; }
int cudaSetDevice(int device) { current = device; has_context = 1; return 0; }
int cudaGetLastError(void) { return 0; }
const char *cudaGetErrorString(int code) { return "not simulated"; }
int cudaDeviceGetPCIBusId(char *id, int size, int device) { snprintf(id, size, "0000:f%d:00.0", device); return 0; }
int cudaMemcpy(void *target, const void *source, size_t size, int kind) {
    simulated_needs_context();
    copy(target, source, size);
    return 0;
}

struct attributes { int type, device; const void *on_device, *on_host; };
int cudaPointerGetAttributes(struct attributes *answer, const void *address) {
    simulated_needs_context();
    int device = simulated_device_of(address);
    if (device < 0) *answer = (struct attributes){0, NO_INDEX, 0, address};
    else *answer = (struct attributes){DEVICE_MEMORY, device, address, 0};
    return status();
}

/* The driver. A device orders GPUDirect writes, and has dma-buf unless SIMULATED_NO_DMA_BUF is set. */
int cuInit(unsigned flags) { return status(); }
int cuDeviceGetCount(int *count) { return cudaGetDeviceCount(count); }
int cuDeviceGet(int *device, int index) { *device = index; return 0; }
int cuDevicePrimaryCtxRetain(void **context, int device) { *context = simulated_memory_of(device); return 0; }
int cuCtxGetCurrent(void **context) { *context = has_context ? simulated_memory_of(current) : 0; return status(); }
int cuCtxSetCurrent(void *context) { return cudaSetDevice(simulated_device_of(context)); }
int cuStreamCreate(long *handle, unsigned flags) {
    static _Atomic long count;
    if (flags != NON_BLOCKING) return NOT_SUPPORTED; /* other streams wait for the default stream, which is not simulated */
    *handle = ++count * DEVICES + current;
    return has_context ? 0 : INVALID_CONTEXT;
}
int cuDeviceGetAttribute(int *value, int attribute, int device) {
    *value = attribute == WRITES_ORDERING ? ORDERED : attribute == DMA_BUF && !getenv("SIMULATED_NO_DMA_BUF");
    return 0;
}
