/* Stands in for libcuda.so.1. Device 1 has the attributes that a test sets, and device 0 has at most dma-buf.
 * With NVIDIA's cuda.h, the compiler checks each signature here. */
#include <string.h>
#if __has_include(<cuda.h>)
#include <cuda.h>
#else
typedef int CUresult, CUdevice, CUdevice_attribute, CUflushGPUDirectRDMAWritesTarget, CUflushGPUDirectRDMAWritesScope;
typedef void *CUcontext, *CUstream;
typedef unsigned long long CUdeviceptr;
typedef struct { int srcAccessOrder, hints[4], flags; } CUmemcpyAttributes;
enum {
    CUDA_ERROR_INVALID_VALUE = 1,
    CUDA_ERROR_NOT_INITIALIZED = 3,
    CUDA_ERROR_INVALID_DEVICE = 101,
    CUDA_ERROR_INVALID_CONTEXT = 201,
    CU_MEMCPY_SRC_ACCESS_ORDER_STREAM = 1,
};
#endif

int rdma, flush_options, ordering, dma_buf, dma_buf_of_0, attribute_error, flush_error, flushes;
static int initialized;
static char contexts[2];
static __thread CUcontext current;
enum { FIRST_HANDLE = 40 }; /* a handle is not an index */

CUresult cuInit(unsigned flags) {
    initialized = !flags;
    return 0;
}

CUresult cuDeviceGetCount(int *count) {
    *count = 2;
    return 0;
}

CUresult cuDeviceGet(CUdevice *device, int index) {
    if (!initialized) return CUDA_ERROR_NOT_INITIALIZED;
    *device = FIRST_HANDLE + index;
    return index < 2 ? 0 : CUDA_ERROR_INVALID_DEVICE;
}

CUresult cuDeviceGetAttribute(int *value, CUdevice_attribute attribute, CUdevice device) {
    int values[256] = {[116] = rdma, [117] = flush_options, [118] = ordering, [124] = dma_buf};
    *value = device == FIRST_HANDLE + 1 ? values[attribute] : attribute == 124 && dma_buf_of_0;
    return attribute_error;
}

CUresult cuDevicePrimaryCtxRetain(CUcontext *context, CUdevice device) {
    *context = (CUcontext)&contexts[device - FIRST_HANDLE];
    return 0;
}

CUresult cuCtxSetCurrent(CUcontext context) {
    current = context;
    return 0;
}

CUresult cuFlushGPUDirectRDMAWrites(CUflushGPUDirectRDMAWritesTarget target, CUflushGPUDirectRDMAWritesScope scope) {
    if (current != (CUcontext)&contexts[1]) return CUDA_ERROR_INVALID_CONTEXT;
    if (target != 0 || scope != 100) return CUDA_ERROR_INVALID_VALUE;
    flushes++;
    return flush_error;
}

CUresult cuMemcpyBatchAsync_v2(CUdeviceptr *to, CUdeviceptr *from, size_t *sizes, size_t count,
                               CUmemcpyAttributes *attributes, size_t *firsts, size_t kinds, CUstream stream) {
    _Static_assert(sizeof *attributes == 6 * sizeof(int), "the caller passes six integers");
    if (!stream || kinds != 1 || *firsts || attributes->flags) return CUDA_ERROR_INVALID_VALUE;
    if (attributes->srcAccessOrder != CU_MEMCPY_SRC_ACCESS_ORDER_STREAM) return CUDA_ERROR_INVALID_VALUE;
    for (size_t i = 0; i < count; i++) memcpy((void *)to[i], (void *)from[i], sizes[i]);
    return 0;
}
