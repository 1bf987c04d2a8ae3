/* What every MPI must do: ranks on several hosts find each other and agree on a sum. */
#include <mpi.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

static const char *variable(const char *name) {
  const char *value = getenv(name);
  return value ? value : "(none)";
}

/* The launcher fails a job if a rank exits without having said so. */
static void tell_launcher(const char *request) {
  int socket = atoi(variable("PMI_FD"));
  char answer[256];
  if (dprintf(socket, "%s", request) < 0 || read(socket, answer, sizeof answer) <= 0) _exit(1);
}

int main(int argc, char **argv) {
  MPI_Init(&argc, &argv);
  int rank, size, sum, own;
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  MPI_Comm_size(MPI_COMM_WORLD, &size);
  own = rank + 1;
  MPI_Allreduce(&own, &sum, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
  printf("rank %d of %d on %s: sum %d, index %s, greeting %s\n", rank, size, variable("TRAINYARD_NODE"), sum,
         variable("AZ_BATCHAI_TASK_INDEX"), variable("GREETING"));
  fflush(stdout);
#ifdef MPICH_VERSION
  /* MPICH 4.0 over UCX can wait in MPI_Finalize for ever, for a rank that has left already. */
  tell_launcher("cmd=barrier_in\n");
  tell_launcher("cmd=finalize\n");
  _exit(0);
#endif
  MPI_Finalize();
  return 0;
}
