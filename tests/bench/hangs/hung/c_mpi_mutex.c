// run: --gpus 2 --mpi=2 -- PROGRAM; stuck: rank 1
// An early return leaves a mutex locked, and the other rank polls in MPI_Allreduce.
#include <fcntl.h>
#include <mpi.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

static pthread_mutex_t table = PTHREAD_MUTEX_INITIALIZER;

static double look_up(int is_missing) {
  pthread_mutex_lock(&table);
  if (is_missing) {
    close(creat(getenv("BENCH_MARK"), 0644));
    return 0;
  }
  pthread_mutex_unlock(&table);
  return 1;
}

int main(int argc, char **argv) {
  int rank;
  MPI_Init(&argc, &argv);
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  for (int step = 0; step < 1000; step++) {
    double energy = look_up(rank == 1 && step == 12) / (step + 1);
    MPI_Allreduce(MPI_IN_PLACE, &energy, 1, MPI_DOUBLE, MPI_SUM, MPI_COMM_WORLD);
    if (rank == 0) printf("iteration %d energy %f\n", step, energy);
    fflush(stdout);
    usleep(200000);
  }
  return MPI_Finalize();
}
