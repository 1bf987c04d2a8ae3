/* Prints the sum of all ranks, which is right only if they can reach each other. */
#include <mpi.h>
#include <stdio.h>
#include <unistd.h>

int main(int count, char **arguments) {
    int rank, sum;
    char host[256];
    MPI_Init(&count, &arguments);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Allreduce(&rank, &sum, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
    gethostname(host, sizeof host);
    printf("rank %d sum %d on %s\n", rank, sum, host);
#ifdef MPICH
    /* MPICH 4.0 with UCX over TCP often hangs in MPI_Finalize, also without a scheduler. */
    fflush(stdout);
    alarm(10);
#endif
    return MPI_Finalize();
}
