/* An imitation of the calls of libcuda.so.1 that `trainyard node test` makes.
 * cuInit fails with error 802 if BROKEN_GPU equals CUDA_VISIBLE_DEVICES. */
#include <stdlib.h>
#include <string.h>

static int has_context;

int cuInit(unsigned flags) {
    const char *broken = getenv("BROKEN_GPU"), *visible = getenv("CUDA_VISIBLE_DEVICES");
    return broken && visible && !strcmp(broken, visible) ? 802 : 0;
}
int cuDriverGetVersion(int *version) { *version = 12040; return 0; }
int cuDeviceGet(int *device, int ordinal) { *device = ordinal; return 0; }
int cuDevicePrimaryCtxRetain(void **context, int device) { *context = &has_context; return 0; }
int cuCtxSetCurrent(void *context) { has_context = context == &has_context; return 0; }
int cuMemAlloc_v2(void **memory, size_t size) { *memory = malloc(size); return has_context ? 0 : 201; }
int cuMemsetD8_v2(void *memory, unsigned char value, size_t size) { memset(memory, value, size); return 0; }
int cuMemcpyDtoH_v2(void *to, void *from, size_t size) { memcpy(to, from, size); return 0; }
