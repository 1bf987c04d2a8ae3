"""One of two ranks that hang on purpose: rank 1 blocks, and rank 0 waits for it in an all-reduce."""

import datetime
import os

import torch
import torch.distributed as dist

BACKEND, RANK = os.environ["TEST_BACKEND"], int(os.environ["RANK"])


def block_forever() -> None:
    print("\nTRAINYARD-TEST\tfact\thang_started\t\tyes", flush=True)
    os.read(os.pipe()[0], 1)


def main() -> None:
    torch.set_num_threads(1)
    if BACKEND == "nccl":
        gpus = int(os.environ["AZ_BATCHAI_GPU_COUNT"])
        if gpus == 1:
            os.environ["NCCL_HOSTID"] = f"rank-{RANK}"
        torch.cuda.set_device(RANK % gpus)
    # Longer than the job's time limit, so that PyTorch's watchdog does not end the hang.
    dist.init_process_group(BACKEND, rank=RANK, world_size=2, timeout=datetime.timedelta(hours=1))
    for step in range(6):
        if (step, RANK) == (5, 1):
            block_forever()
        data = torch.ones(1024, device="cuda" if BACKEND == "nccl" else "cpu")
        dist.all_reduce(data)
        # NCCL only queues the operation. The rank waits when it reads the result.
        total = data[0].item()
        print(f"step {step} sum {total}", flush=True)


main()
