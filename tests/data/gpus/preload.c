/* A library that an image preloads. In a container's first process it writes to /tmp/first which GPUs that process may open. */
#include <errno.h>
#include <stdio.h>
#include <string.h>

__attribute__((constructor)) static void report(int count, char **arguments) {
  if (strcmp(arguments[count - 1], "hold") != 0) return;
  FILE *out = fopen("/tmp/first", "w");
  if (!out) return;
  fputs("first process:", out);
  for (int minor = 0; minor < 4; minor++) {
    char path[32];
    snprintf(path, sizeof path, "/dev/nvidia%d", minor);
    if (fopen(path, "r") || errno == ENXIO) fprintf(out, " %d", minor);
  }
  fputs("\n", out);
  fclose(out);
}
