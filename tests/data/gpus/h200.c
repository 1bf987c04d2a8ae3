/* Imitates NVML and CUDA for one H200, so that `tests/gpu-host --rehearse` runs without a GPU.
 *
 * Unlike nvml.c, it follows what programs do. Each process with a context keeps a locked file in /run/imitated-gpu with its memory and
 * its load. As with the real driver, a forked worker keeps the context alive. Xids are appended to /dev/kmsg, which must be a plain file.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#define CONTEXTS "/run/imitated-gpu"
typedef unsigned long long u64;
enum { NOT_SUPPORTED = 3, NOT_FOUND = 6, TOO_SMALL = 7, CONTEXTS_MAX = 64 };
enum { OUT_OF_MEMORY = 2, NO_DEVICE = 100, ILLEGAL_ADDRESS = 700, ASSERTION = 710 };
static const u64 TOTAL = 143771ull << 20, RESERVED = 615ull << 20, CONTEXT = 518ull << 20;

struct context { unsigned pid, memory_load; u64 bytes, busy_until_ns; };
static struct context own;
static int own_file = -1, sticky_error;

static u64 now_ns(void) {
  struct timespec now;
  clock_gettime(CLOCK_BOOTTIME, &now);
  return now.tv_sec * 1000000000ull + now.tv_nsec;
}

/* The device filter refuses with EPERM. Without a driver, an allowed device gives ENXIO. */
static int may_open(void) { return open("/dev/nvidia0", O_RDONLY | O_CLOEXEC) >= 0 || errno == ENXIO; }

static unsigned read_contexts(struct context *found) {
  unsigned count = 0;
  DIR *directory = opendir(CONTEXTS);
  for (struct dirent *entry; count < CONTEXTS_MAX && (entry = readdir(directory));) {
    int file = openat(dirfd(directory), entry->d_name, O_RDONLY);
    count += flock(file, LOCK_SH | LOCK_NB) != 0 && read(file, found + count, sizeof *found) == sizeof *found;
    close(file);
  }
  closedir(directory);
  return count;
}

/* The sum of all contexts. */
static struct context read_card(void) {
  struct context all[CONTEXTS_MAX], card = {0};
  for (unsigned i = read_contexts(all); i--;) {
    card.bytes += all[i].bytes;
    if (all[i].busy_until_ns > now_ns()) card.busy_until_ns = all[i].busy_until_ns, card.memory_load |= all[i].memory_load;
  }
  return card;
}

/* NVML */

#define NUMBER(call, value) int nvmlDeviceGet##call(void *gpu, unsigned *to) { *to = value; return 0; }
#define TEXT(call, value) int nvmlDeviceGet##call(void *gpu, char *to, unsigned room) { snprintf(to, room, value); return 0; }
NUMBER(MinorNumber, 0)
NUMBER(PersistenceMode, 1)
NUMBER(DisplayActive, 0)
TEXT(Name, "NVIDIA H200")
TEXT(UUID, "GPU-00000000-0000-0000-0000-000000000000")

int nvmlInit_v2(void) { return 0; }
int nvmlShutdown(void) { return 0; }
int nvmlSystemGetDriverVersion(char *to, unsigned room) { snprintf(to, room, "580.178.04"); return 0; }
int nvmlDeviceGetCount_v2(unsigned *count) { *count = may_open(); return 0; }
int nvmlDeviceGetHandleByIndex_v2(unsigned index, const void **gpu) { *gpu = &TOTAL; return 0; }

struct pci { char short_id[16]; unsigned domain, bus, device, model, maker; char id[32]; };
int nvmlDeviceGetPciInfo_v3(void *gpu, struct pci *pci) { *pci = (struct pci){.bus = 1, .id = "00000000:01:00.0"}; return 0; }

struct memory { unsigned version; u64 total, reserved, free, used; };
int nvmlDeviceGetMemoryInfo_v2(void *gpu, struct memory *memory) {
  u64 used = read_card().bytes;
  *memory = (struct memory){memory->version, TOTAL, RESERVED, TOTAL - RESERVED - used, used};
  return 0;
}

int nvmlDeviceGetUtilizationRates(void *gpu, unsigned *rates) {
  struct context card = read_card();
  rates[0] = card.busy_until_ns ? 100 : 0, rates[1] = card.memory_load;
  return 0;
}

struct process { unsigned pid; u64 bytes; unsigned instances[2]; };
int nvmlDeviceGetGraphicsRunningProcesses_v3(void *gpu, unsigned *count, struct process *list) { return *count = 0; }
int nvmlDeviceGetComputeRunningProcesses_v3(void *gpu, unsigned *count, struct process *list) {
  struct context all[CONTEXTS_MAX];
  unsigned room = *count;
  if ((*count = read_contexts(all)) > room) return TOO_SMALL;
  for (unsigned i = 0; i < *count; i++) list[i] = (struct process){all[i].pid, all[i].bytes, {-1, -1}};
  return 0;
}

struct sample { unsigned pid; u64 time; unsigned load, memory_load, encoder, decoder; };
int nvmlDeviceGetProcessUtilization(void *gpu, struct sample *list, unsigned *count, u64 since) {
  struct context all[CONTEXTS_MAX];
  if (!list) return *count = CONTEXTS_MAX, TOO_SMALL;
  *count = 0;
  for (unsigned i = read_contexts(all); i--;)
    if (all[i].busy_until_ns > now_ns()) list[(*count)++] = (struct sample){all[i].pid, 1, 100, all[i].memory_load};
  return *count ? 0 : NOT_FOUND;
}

/* CUDA */

static int publish(void) { return pwrite(own_file, &own, sizeof own, 0) != sizeof own; }

static void *poll_for_ever(void *milliseconds) {
  for (struct pollfd event = {eventfd(0, EFD_CLOEXEC), POLLIN};;) poll(&event, 1, (long)milliseconds);
}

static int start_polling(long milliseconds) {
  pthread_t thread;
  return pthread_create(&thread, NULL, poll_for_ever, (void *)milliseconds);
}

static void report_xid(int xid) {
  FILE *log = fopen("/dev/kmsg", "a");
  fprintf(log, "4,1,%llu,-;NVRM: Xid (PCI:0000:01:00): %d, pid=%d, name=python3\n", now_ns() / 1000, xid, getpid());
  fclose(log);
}

int cuInit(unsigned flags) { return may_open() ? 0 : NO_DEVICE; }
int cuDriverGetVersion(int *version) { *version = 13000; return 0; }
int cuDeviceGetCount(int *count) { *count = may_open(); return 0; }
int cuDeviceGet(int *device, int ordinal) { return *device = 0; }
int cuDeviceGetUuid(char *uuid, int device) { memset(uuid, 0, 16); return 0; }
int cuCtxSetCurrent(void *context) { return 0; }
int cuMemGetInfo_v2(size_t *free, size_t *total) { *total = TOTAL - RESERVED, *free = *total - read_card().bytes; return 0; }
int cuMemsetD8_v2(void *memory, unsigned char value, size_t size) { memset(memory, value, size); return 0; }
int cuMemcpyDtoH_v2(void *to, void *memory, size_t size) { memcpy(to, memory, size); return 0; }
int cuModuleLoadData(void **module, const char *code) { return 0; }
int cuModuleGetFunction(char **function, void *module, const char *name) { *function = strdup(name); return 0; }

int cuDevicePrimaryCtxRetain(void **context, int device) {
  char path[] = CONTEXTS "/XXXXXX";
  *context = &own;
  if (own_file >= 0) return 0;
  own = (struct context){.pid = getpid(), .bytes = CONTEXT};
  own_file = mkostemp(path, O_CLOEXEC);
  return fchmod(own_file, 0644) || flock(own_file, LOCK_EX) || publish() || start_polling(100);
}

int cuMemAlloc_v2(void **memory, size_t size) {
  if (size > TOTAL - RESERVED - read_card().bytes) return OUT_OF_MEMORY;
  /* Programs touch only small allocations. */
  *memory = malloc(size > 1 << 26 ? 1 : size);
  own.bytes += size;
  return publish();
}

/* The kernels of tests/gpu_host/jobs/driver.py, and one that stands for a failed assertion of PyTorch. */
int cuLaunchKernel(const char *name, int a, int b, int c, int d, int e, int f, int shared, void *stream, u64 **arguments, void *extra) {
  if (!strcmp(name, "fault")) report_xid(31), sticky_error = ILLEGAL_ADDRESS;
  if (!strcmp(name, "assertion")) report_xid(43), sticky_error = ASSERTION;
  if (!strcmp(name, "sweep")) own.busy_until_ns = now_ns() + *arguments[1], own.memory_load = 60;
  return publish();
}

int cuCtxSynchronize(void) {
  while (now_ns() < own.busy_until_ns) for (volatile int spin = 0; spin < 100; spin++) {}
  return sticky_error;
}

int cuGetErrorString(int error, const char **text) {
  *text = error == OUT_OF_MEMORY     ? "out of memory"
          : error == ILLEGAL_ADDRESS ? "an illegal memory access was encountered"
          : error == ASSERTION       ? "device-side assert triggered"
                                     : "unknown error";
  return 0;
}

/* Not a call of CUDA: shows the load of a PyTorch program that really runs on the CPU. Ranks of NCCL also get threads that poll. */
int imitateLoad(int waits_in_nccl) {
  own.busy_until_ns = -1, own.memory_load = waits_in_nccl ? 0 : 40;
  return publish() || (waits_in_nccl && (start_polling(500) || start_polling(500)));
}
