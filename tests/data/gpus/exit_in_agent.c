/* A library that an image preloads, and that does not work with the host's C library: it stops every trainyard-agent that loads it. */
#include <stdio.h>
#include <string.h>
#include <unistd.h>

__attribute__((constructor)) static void stop(int count, char **arguments) {
  if (count < 2 || !strstr(arguments[0], "trainyard-agent")) return;
  fputs("version GLIBC_9.9 not found\n", stderr);
  _exit(1);
}
