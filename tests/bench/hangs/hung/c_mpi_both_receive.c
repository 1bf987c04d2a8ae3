// run: --gpus 2 --mpi=2 -- PROGRAM; stuck: both ranks
// In one iteration both ranks receive before they send.
#include <fcntl.h>
#include <mpi.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

int main(int argc, char **argv) {
  int rank;
  double halo = 1;
  MPI_Init(&argc, &argv);
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  for (int step = 0; step < 1000; step++) {
    int sends_first = rank == 0 && step != 12;
    if (rank == 0 && step == 12) close(creat(getenv("BENCH_MARK"), 0644));
    if (sends_first) MPI_Send(&halo, 1, MPI_DOUBLE, 1 - rank, 0, MPI_COMM_WORLD);
    MPI_Recv(&halo, 1, MPI_DOUBLE, 1 - rank, 0, MPI_COMM_WORLD, MPI_STATUS_IGNORE);
    if (!sends_first) MPI_Send(&halo, 1, MPI_DOUBLE, 1 - rank, 0, MPI_COMM_WORLD);
    if (rank == 0) printf("time step %d\n", step);
    fflush(stdout);
    usleep(200000);
  }
  return MPI_Finalize();
}
