/* The MIG devices of nvml.c, which includes this file.
 *
 *   mig INDEX    this GPU is split into a 3g.20gb and two 1g.5gb, the GPU instances 1, 9 and 10
 */
enum { NOT_FOUND = 6, FIRST_MIG_HANDLE = 1024, MIG_POSITIONS = 7, MIG_DEVICES = 3 };

static char has_mig_devices[MAX];

static int is_mig(void *handle) { return index_of(handle) >= FIRST_MIG_HANDLE; }
static unsigned mig_card(void *handle) { return (index_of(handle) - FIRST_MIG_HANDLE) / MIG_POSITIONS; }
static unsigned mig_position(void *handle) { return (index_of(handle) - FIRST_MIG_HANDLE) % MIG_POSITIONS; }
static unsigned long long mig_memory(void *handle) { return (mig_position(handle) ? 4864ull : 19968ull) << 20; }

int nvmlDeviceGetMaxMigDeviceCount(void *handle, unsigned *answer) {
  (void)handle;
  *answer = MIG_POSITIONS;
  return SUCCESS;
}

int nvmlDeviceGetMigDeviceHandleByIndex(void *card, unsigned position, void **handle) {
  if (!has_mig_devices[index_of(card) % MAX] || position >= MIG_DEVICES) return NOT_FOUND;
  *handle = (char *)0 + FIRST_MIG_HANDLE + index_of(card) * MIG_POSITIONS + position + 1;
  return SUCCESS;
}

int nvmlDeviceGetGpuInstanceId(void *handle, unsigned *id) {
  *id = mig_position(handle) ? 8 + mig_position(handle) : 1;
  return is_mig(handle) ? SUCCESS : NOT_SUPPORTED;
}

int nvmlDeviceGetComputeInstanceId(void *handle, unsigned *id) {
  *id = 0;
  return is_mig(handle) ? SUCCESS : NOT_SUPPORTED;
}
