// run: --gpus 2 --mpi=2 -- PROGRAM; stuck: none
// The ranks write their progress to buffered files, which stay empty until the end.
#include <mpi.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

int main(int argc, char **argv) {
  int rank;
  char name[32];
  MPI_Init(&argc, &argv);
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  snprintf(name, sizeof name, "rank-%d.out", rank);
  printf("writing to %s\n", name);
  fflush(stdout);
  FILE *out = fopen(name, "w");
  for (int step = 0; step < 4 * atoi(getenv("BENCH_QUIET_SECONDS")); step++) {
    double energy = 0;
    for (int i = 0; i < 2000000; i++) energy += drand48();
    MPI_Allreduce(MPI_IN_PLACE, &energy, 1, MPI_DOUBLE, MPI_SUM, MPI_COMM_WORLD);
    fprintf(out, "%d %.0f\n", step, energy);
    usleep(230000);
  }
  fclose(out);
  return MPI_Finalize();
}
