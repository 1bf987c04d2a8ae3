/* An imitation of the calls of libcuda.so.1 that `trainyard node test` makes.
 * cuInit fails with error 802 if BROKEN_GPU equals CUDA_VISIBLE_DEVICES.
 * With BROKEN_GPU=peers, copies between GPUs are lost; with BROKEN_GPU=filter, the device filter hides no GPU.
 * With BROKEN_GPU=desktop, nothing is broken, but no GPU has peer access. */
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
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
int cuCtxSynchronize(void) { return 0; }

static int is_broken(const char *part) { return getenv("BROKEN_GPU") && !strcmp(getenv("BROKEN_GPU"), part); }

/* As the driver does, numbers the GPUs that the device filter allows from 0. Opening those of make-devices fails with ENXIO. */
static int minors[4];
int cuDeviceGetCount(int *count) {
    const char *visible = getenv("CUDA_VISIBLE_DEVICES");
    char path[32], ordinal = '0';
    *count = 0;
    for (int minor = 0; minor < 4; minor++) {
        snprintf(path, sizeof path, "/dev/nvidia%d", minor);
        if (open(path, O_RDONLY) < 0 && errno != ENXIO && !is_broken("filter")) continue;
        if (!visible || strchr(visible, ordinal++)) minors[(*count)++] = minor;
    }
    return 0;
}
int cuDeviceGetUuid(char *uuid, int device) { memset(uuid, 0, 16); uuid[15] = minors[device]; return 0; }

static int has_peer;
int cuDeviceCanAccessPeer(int *can, int device, int peer) { *can = !is_broken("desktop") && device / 2 == peer / 2; return 0; }
int cuCtxEnablePeerAccess(void *peer, unsigned flags) { return has_peer++ ? 704 : 0; }
int cuCtxDisablePeerAccess(void *peer) { return has_peer-- ? 0 : 705; }
int cuMemcpyPeer(void *to, void *to_context, void *from, void *from_context, size_t size) {
    if (has_peer && !is_broken("peers")) memcpy(to, from, size);
    return 0;
}
