// run: --gpus 2 --mpi=2 -- PROGRAM; stuck: none
// A solver computes and reduces without output until its time is over.
#include <mpi.h>
#include <stdio.h>
#include <stdlib.h>

int main(int argc, char **argv) {
  MPI_Init(&argc, &argv);
  double end = MPI_Wtime() + atof(getenv("BENCH_QUIET_SECONDS")), sum = 0;
  puts("solving");
  fflush(stdout);
  for (int is_done = 0; !is_done;) {
    for (int i = 0; i < 5000000; i++) sum += drand48();
    is_done = MPI_Wtime() > end;
    MPI_Allreduce(MPI_IN_PLACE, &is_done, 1, MPI_INT, MPI_LOR, MPI_COMM_WORLD);
  }
  printf("sum %f\n", sum);
  return MPI_Finalize();
}
