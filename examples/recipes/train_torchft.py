"""One replica of a data-parallel model under torchft, with one process. See torchft.yaml. It has run only with gloo, on CPUs.

A replica that restarts gets the weights from the others. If all fail at once, training starts from step 0, so add checkpoints for real
work. torchft 0.2.0 needs opentelemetry-sdk 1.39, and host names that the other nodes can resolve.
"""

import hashlib
import os
from concurrent.futures import ThreadPoolExecutor, wait
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torchft

STEPS = 1000
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
REPLICA = os.environ["TRAINYARD_REPLICA"]
RESULT = Path(os.environ["TRAINYARD_OUTPUT"], "model.pt")


def build_model() -> torch.nn.Module:
    return torch.nn.Sequential(torch.nn.Linear(16, 64), torch.nn.ReLU(), torch.nn.Linear(64, 1)).to(DEVICE)


def compute_loss(model: torch.nn.Module) -> torch.Tensor:
    inputs = torch.randn(32, 16, device=DEVICE)
    return torch.nn.functional.mse_loss(model(inputs), inputs.sum(1, keepdim=True))


def build_manager(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> torchft.Manager:
    def restore(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    return torchft.Manager(
        # After a failure, the other replicas pause for about this long. Raise it if their steps can differ by more.
        pg=torchft.ProcessGroupGloo(timeout=timedelta(seconds=5)),
        state_dict=lambda: {"model": model.state_dict(), "optimizer": optimizer.state_dict()},
        load_state_dict=restore,
        min_replica_size=2,
        # Must outlast a start-up, because a single survivor waits for a second replica.
        quorum_timeout=timedelta(minutes=10),
        replica_id=f"replica-{REPLICA}",
        hostname=os.environ["TRAINYARD_NODE_ADDRESS"],
    )


def result_exists() -> bool:
    # On NFS, `exists` can answer from a stale cache, whereas opening the directory asks the server.
    return RESULT.name in os.listdir(RESULT.parent)


def wait_for_quorum_or_exit(manager: torchft.Manager, waiter: ThreadPoolExecutor) -> None:
    """After the others have finished, one late replica would wait in vain, and two would form a quorum and train from step 0."""
    quorum = waiter.submit(manager.wait_quorum)
    while True:
        has_answer = wait([quorum], timeout=1).done
        if result_exists():
            print(f"replica {REPLICA} exits, because the others have finished", flush=True)
            os._exit(0)  # A normal exit would wait for the quorum.
        if has_answer:
            return quorum.result()


def average_gradients(manager: torchft.Manager, model: torch.nn.Module) -> None:
    """Replaces torchft's DistributedDataParallel, which in 0.2.0 fails an assertion when a peer dies."""
    gradients = [parameter.grad for parameter in model.parameters()]
    flat = torch.cat([gradient.flatten() for gradient in gradients])
    manager.allreduce(flat).wait()
    for gradient, average in zip(gradients, flat.split([gradient.numel() for gradient in gradients])):
        gradient.copy_(average.view_as(gradient))


def report(step: int, replicas: int, loss: float) -> None:
    if step % 100 == 0:
        print(f"step={step} replicas={replicas} loss={loss:.5f}", flush=True)


def save_once(model: torch.nn.Module) -> None:
    """Every replica tries, because any of them may fail. Unlike a rename, a link never replaces a file."""
    temporary = RESULT.with_suffix(f".{REPLICA}.tmp")
    temporary.unlink(missing_ok=True)
    with open(temporary, "wb") as file:
        torch.save(model.state_dict(), file)
        file.flush()
        os.fsync(file.fileno())
    try:
        os.link(temporary, RESULT)
    except FileExistsError:
        pass
    temporary.unlink()


def digest(weights: dict[str, torch.Tensor]) -> str:
    return hashlib.sha256(b"".join(tensor.cpu().numpy().tobytes() for tensor in weights.values())).hexdigest()[:16]


def main() -> None:
    model = build_model()
    optimizer = torch.optim.Adam(model.parameters())
    manager, waiter = build_manager(model, optimizer), ThreadPoolExecutor(1)
    while manager.current_step() < STEPS:
        manager.start_quorum()
        optimizer.zero_grad()
        loss = compute_loss(model)
        loss.backward()
        wait_for_quorum_or_exit(manager, waiter)
        average_gradients(manager, model)
        if manager.should_commit():
            optimizer.step()
            report(manager.current_step(), manager.num_participants(), loss.item())
    # Save before leaving the lighthouse: until then, late replicas are no majority, and get no quorum.
    save_once(model)
    print(f"replica {REPLICA} finished with weights {digest(model.state_dict())}", flush=True)
    manager.shutdown(wait=False)


if __name__ == "__main__":
    main()
