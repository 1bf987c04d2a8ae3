/* Sums the ranks through PMI-2 alone, and checks an attribute of the node. */
#include <slurm/pmi2.h>
#include <stdio.h>
#include <stdlib.h>

int main(void) {
    int spawned, size, rank, application, length, found, sum = 0;
    char job[256], key[64], value[1024];
    if (PMI2_Init(&spawned, &size, &rank, &application) || PMI2_Job_GetId(job, sizeof job)) return 1;
    if (atoi(getenv("SLURM_LOCALID")) == 0 && PMI2_Info_PutNodeAttr("leader", "yes")) return 2;
    if (PMI2_Info_GetNodeAttr("leader", value, sizeof value, &found, 1) || !found) return 3;
    if (PMI2_Info_GetJobAttr("PMI_process_mapping", value, sizeof value, &found) || !found) return 4;
    sprintf(key, "%d", rank);
    if (PMI2_KVS_Put(key, key) || PMI2_KVS_Fence()) return 5;
    for (int other = 0; other < size; other++) {
        sprintf(key, "%d", other);
        if (PMI2_KVS_Get(job, PMI2_ID_NULL, key, value, sizeof value, &length)) return 6;
        sum += atoi(value);
    }
    printf("rank %d sum %d\n", rank, sum);
    return PMI2_Finalize();
}
