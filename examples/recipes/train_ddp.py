"""Trains with DistributedDataParallel. When a rank or a node fails, the other ranks save the last finished step.

Every rank must hold the whole model and optimizer, so this does not work with FSDP or ZeRO. It has run only with gloo, on CPUs.
"""

import argparse
import os
import signal
import threading
import traceback
from pathlib import Path

import torch
import torch.distributed as dist

CUDA = torch.cuda.is_available()
CHECKPOINT_STEPS = 500
STEP_TIMEOUT_SECONDS = 600


class State:
    """The last finished step, which another thread can save while the main thread waits in a collective."""

    def __init__(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer, directory: Path) -> None:
        self.model, self.optimizer, self.directory = model, optimizer, directory
        self.lock, self.step, self.is_whole = threading.Lock(), 0, False
        self.buffers: dict[str, torch.Tensor] = {}
        # The default stream may be blocked behind a collective that will never finish.
        self.stream = torch.cuda.Stream() if CUDA else None
        latest = [max(directory.glob("step-*.pt"), default=None)]
        dist.broadcast_object_list(latest)
        if latest[0]:
            saved = torch.load(latest[0], map_location="cpu")
            model.load_state_dict(saved["model"])
            optimizer.load_state_dict(saved["optimizer"])
            self.step = saved["step"]

    def update(self) -> None:
        # Kernels run late: the gradients may still be waiting for a dead rank, and that wait must not hold the lock.
        wait_for_gpu()
        with self.lock:
            self.is_whole = False
            self.optimizer.step()
            # The next forward pass changes buffers, such as those of BatchNorm.
            self.buffers = {name: buffer.clone() for name, buffer in self.model.named_buffers()}
            wait_for_gpu()
            self.step, self.is_whole = self.step + 1, True

    def save(self, kind: str) -> None:
        path = self.directory / f"step-{self.step:09}-{kind}.pt"
        if not self.is_whole or path.exists():
            return
        weights = {name: self.buffers.get(name, value) for name, value in self.model.state_dict().items()}
        with open(self.directory / f"{kind}-{dist.get_rank()}.tmp", "wb") as file, torch.cuda.stream(self.stream):
            torch.save({"model": weights, "optimizer": self.optimizer.state_dict(), "step": self.step}, file)
            file.flush()
            os.fsync(file.fileno())
        os.rename(file.name, path)

    def save_and_exit(self, status: int) -> None:
        with self.lock:
            try:
                self.save("survivor")
            except Exception:
                traceback.print_exc()
            finally:
                os._exit(status)  # A normal exit could wait for the other ranks.

    def save_on(self, *signals: int) -> None:
        """Uses a thread, because Python runs no handler while the main thread is in a collective."""

        def wait() -> None:
            while (number := os.read(reader, 1)[0]) not in signals:
                pass
            self.save_and_exit(128 + number)

        reader, writer = os.pipe()
        os.set_blocking(writer, False)
        signal.set_wakeup_fd(writer)
        for number in signals:
            signal.signal(number, lambda *_: None)
        threading.Thread(target=wait, daemon=True).start()


def wait_for_gpu() -> None:
    if CUDA:
        torch.cuda.synchronize()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=1000)
    parser.add_argument("--checkpoints", type=Path, default=Path("checkpoints"))
    args = parser.parse_args()
    args.checkpoints.mkdir(exist_ok=True)

    # PyTorch would kill the survivors, or abort their collective, which then seems to finish but leaves wrong gradients.
    # SIGALRM replaces its timeout.
    os.environ.update(TORCH_NCCL_ASYNC_ERROR_HANDLING="0", TORCH_NCCL_BLOCKING_WAIT="0")
    device = f"cuda:{os.environ['LOCAL_RANK']}" if CUDA else "cpu"
    if CUDA:
        assert torch.__version__ >= "2.2", "older releases ignore these variables"
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if CUDA else "gloo")
    rank, ranks = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(16, 64), torch.nn.ReLU(), torch.nn.Linear(64, 1)).to(device)
    state = State(model, torch.optim.Adam(model.parameters()), args.checkpoints)
    parallel = torch.nn.parallel.DistributedDataParallel(model)
    state.save_on(signal.SIGTERM, signal.SIGALRM)
    print(f"rank {rank} of {ranks} starts after {state.step} steps", flush=True)

    while state.step < args.steps:
        signal.alarm(STEP_TIMEOUT_SECONDS)
        # The data and the random numbers depend only on the step, so any rank's checkpoint serves all ranks.
        torch.manual_seed(state.step * ranks + rank)
        inputs = torch.randn(8, 16, device=device)
        state.optimizer.zero_grad()
        try:
            loss = torch.nn.functional.mse_loss(parallel(inputs), inputs.sum(1, keepdim=True))
            loss.backward()
        except RuntimeError:  # This is how gloo reports a lost rank.
            traceback.print_exc()
            state.save_and_exit(1)
        state.update()
        signal.alarm(0)
        if rank == 0 and state.step % 20 == 0:
            print(f"step={state.step} loss={loss.item():.5f}", flush=True)
        if rank == 0 and (state.step % CHECKPOINT_STEPS == 0 or state.step == args.steps):
            state.save("regular")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
