/* Prints the sum of all ranks. With the argument `abort` or `exit`, the last rank does that instead. */
#include <mpi.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

int main(int count, char **arguments) {
    int rank, size, sum;
    MPI_Init(&count, &arguments);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &size);
    MPI_Allreduce(&rank, &sum, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
    printf("rank %d sum %d\n", rank, sum);
    fflush(stdout);
#ifndef MPICH
    if (count == 1) return MPI_Finalize();
#endif
    /* MPICH 4.0 with UCX over TCP often hangs in MPI_Finalize, and a rank that exits early fails the others. */
    char file[32];
    sprintf(file, "done.%d", rank);
    fclose(fopen(file, "w"));
    for (int other = 0; other < size; other++) {
        sprintf(file, "done.%d", other);
        while (access(file, F_OK)) usleep(10000);
    }
    if (count == 1) _exit(0);
    while (rank < size - 1) pause();
    if (!strcmp(arguments[1], "abort")) MPI_Abort(MPI_COMM_WORLD, 7);
    _exit(5);
}
