/* Stands in for NVIDIA's management library on hosts without a GPU. tests/e2e/src/hosts/gpus.rs compiles it and lets a host find it.
 *
 * What it says is in the file `driver` beside it, read when a process begins to ask, one word and number a line:
 *   count N      GPUs of this host
 *   slow MS      milliseconds until each of them is awake
 *   silent 1     the driver never answers
 *   error CODE   the driver cannot be asked, such as 18: it was upgraded while it was loaded
 *   lost INDEX   this GPU has fallen off the bus
 *   split INDEX  this GPU is in MIG mode, without MIG devices
 *   joined N     NVLink joins each N GPUs in a row
 *   minors N     GPU i has the minor number (i + N) % count; without this line the driver reports none
 *   uuids 1      UUIDs have their real length, as those of node-test-cuda.c
 * cards.c, health.c and mig.c add further words.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

enum { SUCCESS = 0, INVALID_ARGUMENT = 2, NOT_SUPPORTED = 3, GPU_IS_LOST = 15, MAX = 64 };

struct pci {
  char short_id[16];
  unsigned domain, bus, device, model, maker;
  char id[32];
};

static unsigned count, slow_ms, error, joined = 1, first_minor;
static char has_minors, long_uuids, lost[MAX], split[MAX];

static unsigned index_of(void *handle) { return (unsigned)((char *)handle - (char *)0) - 1; }

static void sleep_ms(unsigned ms) {
  struct timespec left = {ms / 1000, ms % 1000 * 1000000L};
  while (nanosleep(&left, &left) != 0) {
  }
}

static FILE *open_driver(void) {
  char path[4096];
  Dl_info self;
  if (!dladdr(&count, &self)) return NULL;
  snprintf(path, sizeof path, "%s", self.dli_fname);
  char *name = strrchr(path, '/');
  if (!name || name + sizeof "/driver" > path + sizeof path) return NULL;
  strcpy(name, "/driver");
  return fopen(path, "r");
}

#include "cards.c"
#include "mig.c"
/* After those, which it uses. */
#include "health.c"

int nvmlInit_v2(void) {
  FILE *driver = open_driver();
  char word[32];
  unsigned number;
  while (driver && fscanf(driver, "%31s %u", word, &number) == 2) {
    read_health(word, number);
    if (!strcmp(word, "uuids")) long_uuids = 1;
    if (!strcmp(word, "card")) card = &cards[(number - 1) % (sizeof cards / sizeof *cards)];
    if (!strcmp(word, "count")) count = number;
    if (!strcmp(word, "slow")) slow_ms = number;
    if (!strcmp(word, "silent")) for (;;) pause();
    if (!strcmp(word, "error")) error = number;
    if (!strcmp(word, "lost")) lost[number % MAX] = 1;
    if (!strcmp(word, "split")) split[number % MAX] = 1;
    if (!strcmp(word, "mig")) split[number % MAX] = has_mig_devices[number % MAX] = 1;
    if (!strcmp(word, "joined") && number) joined = number;
    if (!strcmp(word, "minors")) has_minors = 1, first_minor = number;
  }
  if (driver) fclose(driver);
  return error;
}

int nvmlShutdown(void) { return SUCCESS; }

int nvmlSystemGetDriverVersion(char *answer, unsigned room) {
  snprintf(answer, room, "550.54.15");
  return SUCCESS;
}

int nvmlDeviceGetCount_v2(unsigned *answer) {
  *answer = count;
  return SUCCESS;
}

/* A handle is the index and one more, so that none is null. */
int nvmlDeviceGetHandleByIndex_v2(unsigned index, void **handle) {
  if (index >= count) return INVALID_ARGUMENT;
  if (lost[index % MAX]) return GPU_IS_LOST;
  sleep_ms(slow_ms);
  *handle = (char *)0 + index + 1;
  return SUCCESS;
}

int nvmlDeviceGetUUID(void *handle, char *text, unsigned length) {
  snprintf(text, length, long_uuids ? "GPU-00000000-0000-0000-0000-%012x%s" : "GPU-%u%s", index_of(handle), replaced[index_of(handle) % MAX] ? "-new" : "");
  if (is_mig(handle)) snprintf(text, length, "MIG-%u-%u", mig_card(handle), mig_position(handle));
  return SUCCESS;
}

int nvmlDeviceGetName(void *handle, char *text, unsigned length) {
  snprintf(text, length, "%s%s", card ? card->name : "Test GPU", !is_mig(handle) ? "" : mig_position(handle) ? " MIG 1g.5gb" : " MIG 3g.20gb");
  return SUCCESS;
}

int nvmlDeviceGetMinorNumber(void *handle, unsigned *minor) {
  if (!has_minors) return NOT_SUPPORTED;
  *minor = (index_of(handle) + first_minor) % count;
  return SUCCESS;
}

/* Of the first GPU it is 0000:01:00. */
int nvmlDeviceGetPciInfo_v3(void *handle, struct pci *pci) {
  memset(pci, 0, sizeof *pci);
  pci->bus = index_of(handle) + 1;
  snprintf(pci->id, sizeof pci->id, "00000000:%02X:00.0", pci->bus);
  return SUCCESS;
}

int nvmlDeviceGetMigMode(void *handle, unsigned *current, unsigned *pending) {
  *current = *pending = split[index_of(handle) % MAX];
  return SUCCESS;
}

/* The kind of link that is asked for is NVLink's; the status is 0 where there is one. */
int nvmlDeviceGetP2PStatus(void *one, void *other, unsigned kind, unsigned *status) {
  *status = kind == 2 && index_of(one) / joined == index_of(other) / joined ? 0 : 5;
  return SUCCESS;
}
