/* The figures of ten real cards, included by nvml.c. With the line `card N`, counted from 1, all GPUs are of that kind.
 * The figures are from the captures of nvidia-smi in influxdata/telegraf, plugins/inputs/nvidia_smi/testdata. 0 lanes: no PCIe figures. */
static const struct card {
  const char *name;
  unsigned long long total_mib, used_mib, compute_mib;
  unsigned state, memory_load, lanes, max_lanes, generation, max_generation, has_display;
} *card, cards[] = {
  {"NVIDIA RTX 4000 SFF Ada Generation", 20475, 3534, 343, 8, 37, 16, 16, 1, 4, 1},
  {"NVIDIA GeForce RTX 3080", 10240, 1128, 0, 8, 37, 16, 16, 4, 4, 1},
  {"NVIDIA GeForce RTX 3060", 12288, 116, 0, 8, 0, 16, 16, 1, 4},
  {"NVIDIA GeForce RTX 3090", 24576, 1, 0, 8, 0, 16, 16, 1, 4},
  {"Graphics Device", 5912, 0, 0, 8, 1, 16, 16, 1, 3},
  {"Quadro P2000", 5120, 1, 0, 8, 0, 8, 16, 1, 3},
  {"Tesla T4", 15360, 1032, 1005, 0, 0, 8, 16, 3, 3},
  {"NVIDIA A10G", 23028, 22, 0, 8, 0, 8, 16, 1, 4},
  {"NVIDIA A100-SXM4-80GB", 81920, 50, 0, 0, 0, 16, 16, 4, 4},
  {"GRID P4-1Q", 1024, 807, 0, 8, 0, 0, 0, 0, 0, 1},
};

int nvmlDeviceGetPerformanceState(void *handle, unsigned *state) {
  (void)handle;
  if (card) *state = card->state;
  return card ? SUCCESS : NOT_SUPPORTED;
}

int nvmlDeviceGetDisplayActive(void *handle, unsigned *is_active) {
  (void)handle;
  *is_active = card && card->has_display;
  return SUCCESS;
}
