/* Prints the sum of all ranks. With an argument, the last rank aborts instead. */
#include <mpi.h>
#include <stdio.h>
#include <sys/stat.h>
#include <unistd.h>

/* Under Slurm's PMIx plugin, a rank of Open MPI can crash if it receives a message before it has left MPI_Init. */
static void wait_for_all(int size) {
    struct stat file;
    FILE *ready = fopen(".ready", "a");
    fputc('.', ready);
    fclose(ready);
    while (stat(".ready", &file) == 0 && file.st_size < size) usleep(10000);
}

int main(int count, char **words) {
    int rank, size, sum;
    MPI_Init(&count, &words);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &size);
    wait_for_all(size);
    if (count > 1 && rank == size - 1) MPI_Abort(MPI_COMM_WORLD, 7);
    MPI_Allreduce(&rank, &sum, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
    printf("%d/%d=%d\n", rank, size, sum);
    MPI_Finalize();
    return 0;
}
