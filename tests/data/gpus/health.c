/* The health and the load of the GPUs, included by nvml.c. A call is unsupported unless a line needs it. In `I*1000+N`, I is a GPU's index.
 *   recovery I*1000+N  the recovery action: 0 none, 1 reset, 2 reboot, 3 or 4 drain
 *   remap INDEX        a row remapping has failed
 *   ecc INDEX          one uncorrected memory error
 *   fabric STATE       of all GPUs: 1 not started, 2 in progress, 3 completed
 *   fabric_status N    with this error
 *   hot INDEX          its clocks are lowered because of heat
 *   busy I*1000+N      utilisation in percent
 *   spinning 1         the GPUs do not access their memory, however busy they are
 *   used I*1000+N      used memory in percent
 *   process INDEX      process 1 computes on it, and has the used memory
 *   replaced INDEX     another card, with another UUID, is in its slot
 *   slowdown INDEX     its hardware lowers its clocks
 *   nvlinks I*1000+N   so many of its 18 NVLinks are down
 *   lanes I*1000+N     the width of its x16 PCIe link. All links then run at generation 1 of 4
 *   fabric_health N    the health mask of all GPUs
 *   coherent INDEX     its memory is a NUMA node
 */
static unsigned nvlinks_down[MAX], lanes[MAX], fabric_health;
static char has_nvlinks, has_lanes, slowdown[MAX], coherent[MAX];
static unsigned recovery[MAX], busy[MAX], used[MAX], fabric, fabric_status;
static char has_recovery, has_busy, has_used, spinning, remap[MAX], ecc[MAX], hot[MAX], process[MAX], replaced[MAX];

static void read_health(const char *word, unsigned number) {
  unsigned gpu = number / 1000 % MAX, value = number % 1000;
  if (!strcmp(word, "recovery")) has_recovery = 1, recovery[gpu] = value;
  if (!strcmp(word, "spinning")) spinning = value;
  if (!strcmp(word, "busy")) has_busy = 1, busy[gpu] = value;
  if (!strcmp(word, "used")) has_used = 1, used[gpu] = value;
  if (!strcmp(word, "remap")) remap[number % MAX] = 1;
  if (!strcmp(word, "ecc")) ecc[number % MAX] = 1;
  if (!strcmp(word, "hot")) hot[number % MAX] = 1;
  if (!strcmp(word, "process")) process[number % MAX] = 1;
  if (!strcmp(word, "replaced")) replaced[number % MAX] = 1;
  if (!strcmp(word, "slowdown")) slowdown[number % MAX] = 1;
  if (!strcmp(word, "coherent")) coherent[number % MAX] = 1;
  if (!strcmp(word, "nvlinks")) has_nvlinks = 1, nvlinks_down[gpu] = value;
  if (!strcmp(word, "lanes")) has_lanes = 1, lanes[gpu] = value;
  if (!strcmp(word, "fabric_health")) fabric_health = number;
  if (!strcmp(word, "fabric")) fabric = number;
  if (!strcmp(word, "fabric_status")) fabric_status = number;
}

struct field {
  unsigned id, scope;
  long long time, latency;
  unsigned type, status;
  union { unsigned number; long long wide; } value;
};

int nvmlDeviceGetFieldValues(void *handle, int length, struct field *fields) {
  unsigned gpu = index_of(handle) % MAX;
  for (struct field *field = fields; field < fields + length; field++) {
    field->type = 1;
    field->status = field->id == 145 || (field->id == 230 && has_recovery) ? SUCCESS : NOT_SUPPORTED;
    field->value.number = field->id == 145 ? remap[gpu] : recovery[gpu];
  }
  return SUCCESS;
}

int nvmlDeviceGetTotalEccErrors(void *handle, unsigned type, unsigned counter, unsigned long long *errors) {
  *errors = type == 1 && counter == 0 && ecc[index_of(handle) % MAX];
  return SUCCESS;
}

struct fabric {
  unsigned version;
  unsigned char cluster[16];
  unsigned status, clique;
  unsigned char state;
  unsigned health;
};

int nvmlDeviceGetGpuFabricInfoV(void *handle, struct fabric *info) {
  (void)handle;
  if (info->version != (sizeof *info | 2 << 24)) return 25;
  info->state = fabric;
  info->health = fabric_health;
  info->status = fabric_status;
  return fabric ? SUCCESS : NOT_SUPPORTED;
}

int nvmlDeviceGetCurrentClocksEventReasons(void *handle, unsigned long long *reasons) {
  *reasons = hot[index_of(handle) % MAX] ? 0x40 : slowdown[index_of(handle) % MAX] ? 0x8 : 0;
  return SUCCESS;
}

int nvmlDeviceGetNvLinkState(void *handle, unsigned link, unsigned *is_active) {
  *is_active = link >= nvlinks_down[index_of(handle) % MAX];
  return has_nvlinks && link < 18 ? SUCCESS : NOT_SUPPORTED;
}

#define PCIE(name, figure, expression) \
  int nvmlDeviceGet##name(void *handle, unsigned *value) { \
    (void)handle; \
    *value = card ? card->figure : expression; \
    return has_lanes || (card && card->lanes) ? SUCCESS : NOT_SUPPORTED; \
  }
PCIE(CurrPcieLinkWidth, lanes, lanes[index_of(handle) % MAX] ? lanes[index_of(handle) % MAX] : 16)
PCIE(MaxPcieLinkWidth, max_lanes, 16)
PCIE(CurrPcieLinkGeneration, generation, 1)
PCIE(MaxPcieLinkGeneration, max_generation, 4)

int nvmlDeviceGetNumaNodeId(void *handle, unsigned *node) {
  *node = 1;
  return coherent[index_of(handle) % MAX] ? SUCCESS : NOT_SUPPORTED;
}

int nvmlDeviceGetUtilizationRates(void *handle, unsigned *rates) {
  rates[0] = rates[1] = busy[index_of(handle) % MAX];
  if (spinning) rates[1] = 0;
  if (card) rates[1] = card->memory_load;
  return has_busy || card ? SUCCESS : NOT_SUPPORTED;
}

struct process {
  unsigned pid;
  unsigned long long memory;
  unsigned instance, compute_instance;
};

int nvmlDeviceGetComputeRunningProcesses_v3(void *handle, unsigned *length, struct process *list) {
  unsigned room = *length;
  *length = card ? card->compute_mib > 0 : process[index_of(handle) % MAX];
  if (room < *length) return 7;
  if (*length) list[0] = (struct process){1, card ? card->compute_mib << 20 : 800000000ULL * used[index_of(handle) % MAX], -1, -1};
  return SUCCESS;
}

struct memory {
  unsigned version;
  unsigned long long total, reserved, free, used;
};

int nvmlDeviceGetMemoryInfo_v2(void *handle, struct memory *memory) {
  memory->total = is_mig(handle) ? mig_memory(handle) : 80000000000;
  memory->used = memory->total / 100 * used[index_of(handle) % MAX];
  if (card) memory->total = card->total_mib << 20, memory->used = card->used_mib << 20;
  memory->free = memory->total - memory->used;
  memory->reserved = 0;
  return has_used || card || is_mig(handle) ? SUCCESS : NOT_SUPPORTED;
}
