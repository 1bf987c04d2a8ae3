"""One rank of a stand-in training job on two nodes. It sleeps through its steps, and knows nothing of its scheduler.

Rank 0 appends `TIME ATTEMPT EVENT VALUE` to the journal, only at moments when it also prints. With `--survivors-save`, a rank that
is stopped or loses its peer saves the last finished step, as `examples/recipes/train_ddp.py` does, and notes that too.
"""

import os
import signal
import socket
import sys
import threading
import time

ROOT = "/run/site"
START_UP = 120
STEP = 10
STEPS_PER_CHECKPOINT = 60
SURVIVOR_SAVE = 20
# PyTorch's default for NCCL.
COLLECTIVE_TIMEOUT = 600
PEER_LOST = "NCCL error: remote process exited"


def set_gpu_load(percent: int, spinning: bool = False) -> None:
    with open(f"{ROOT}/node/driver", "r+") as driver:
        driver.write("".join(f"busy {gpu}{percent:03}\n" for gpu in range(8)) + f"spinning {spinning:d}\n")


def read(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read()


def connect(rank: int) -> socket.socket:
    master = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    socket.setdefaulttimeout(COLLECTIVE_TIMEOUT)
    if rank == 0:
        return socket.create_server(("", master[1])).accept()[0]
    for _ in range(COLLECTIVE_TIMEOUT):
        try:
            return socket.create_connection(master)
        except ConnectionRefusedError:
            time.sleep(1)
    sys.exit("rank 0 does not listen")


class Rank:
    def __init__(self, job: str) -> None:
        self.rank = int(os.environ.get("NODE_RANK") or os.environ["SLURM_PROCID"])
        self.checkpoint = f"{ROOT}/share/{job}.ckpt"
        self.peer = connect(self.rank)
        proposed = f"{job}@{time.time():.0f}"
        self.attempt = min(proposed, self.all_reduce(proposed))
        self.due = time.monotonic()
        self.step = self.saved_step()
        self.updating = threading.Lock()

    def note(self, event: str, value: object) -> None:
        if self.rank == 0 or event == "checkpoint":
            with open(f"{ROOT}/journal", "a") as journal:
                journal.write(f"{time.monotonic()} {self.attempt} {event} {value}\n")

    def saved_step(self) -> int:
        return int(read(self.checkpoint)) if os.path.exists(self.checkpoint) else 0

    def save(self) -> None:
        with open(f"{self.checkpoint}.{self.rank}", "w") as file:
            file.write(str(self.step))
        os.rename(file.name, self.checkpoint)
        self.note("checkpoint", self.step)

    def save_as_survivor(self) -> None:
        """Keeps the lock, so that no further step finishes."""
        self.updating.acquire()
        if self.step > self.saved_step():
            time.sleep(SURVIVOR_SAVE)
            self.save()

    def save_on_signal(self, signals: int) -> None:
        os.read(signals, 1)
        self.save_as_survivor()
        os._exit(128 + signal.SIGTERM)

    def compute(self, seconds: int) -> None:
        """Makes up for short delays, which come from the machine, but not for an outage."""
        now = time.monotonic()
        self.due = (self.due if now - self.due < 60 else now) + seconds
        time.sleep(max(0, self.due - now))

    def all_reduce(self, text: str = "") -> str:
        self.peer.sendall(text.ljust(32).encode())
        if not (answer := self.peer.recv(32)):
            sys.exit(PEER_LOST)
        return answer.decode().strip()

    def use_hardware(self) -> None:
        if os.path.exists(f"{ROOT}/node/broken") or b"lost" in read(f"{ROOT}/node/driver"):
            sys.exit("CUDA error: unspecified launch failure")
        scratch = f"{ROOT}/node/disk/scratch/{os.getuid()}"
        with open(scratch, "wb") as file:
            os.unlink(scratch)
            os.posix_fallocate(file.fileno(), 0, 1 << 20)

    def act(self, kind: str, seconds: int, culprit: int) -> None:
        """The incidents that happen inside the program."""
        if kind == "deadlock" or (kind.startswith("hang") and self.rank == culprit):
            set_gpu_load(0)
            os.read(os.pipe()[0], 1)
        elif kind.startswith("hang"):
            set_gpu_load(100, spinning=kind == "hang_idle_memory")
        elif kind == "silent_work":
            for _batch in range(seconds // STEP):
                read(f"{ROOT}/share/batch")
                self.compute(STEP)
        elif kind == "silent_wait":
            set_gpu_load(0)
            with socket.create_connection(("head", 9000), timeout=None) as server:
                server.recv(1)
            set_gpu_load(95)
        self.all_reduce()
        self.note("work", seconds)

    def train(self) -> None:
        set_gpu_load(0)
        self.note("start", f"{socket.gethostname()},{self.all_reduce(socket.gethostname())}")
        self.compute(START_UP)
        set_gpu_load(95)
        self.note("work", 0)
        while True:
            self.use_hardware()
            read(f"{ROOT}/share/batch")
            self.compute(STEP)
            order = ""
            if self.rank == 0 and (order := read(f"{ROOT}/order").decode()):
                os.truncate(f"{ROOT}/order", 0)
            order += self.all_reduce(order)
            with self.updating:
                self.step += 1
                self.note("work", STEP)
            if self.rank == 0:
                print(f"step={self.step} loss={1 / self.step:.6f}", flush=True)
                if self.step % STEPS_PER_CHECKPOINT == 0:
                    self.save()
            if order:
                kind, seconds, culprit = order.split()
                self.act(kind, int(seconds), int(culprit))

    def train_and_survive(self) -> None:
        """A rank whose own GPU or disk fails saves nothing."""
        signals, wake_up = os.pipe()
        os.set_blocking(wake_up, False)
        signal.set_wakeup_fd(wake_up)
        signal.signal(signal.SIGTERM, lambda *_: None)
        threading.Thread(target=self.save_on_signal, args=[signals], daemon=True).start()
        try:
            self.train()
        except (ConnectionError, TimeoutError, SystemExit) as error:
            if not isinstance(error, SystemExit) or error.code == PEER_LOST:
                self.save_as_survivor()
            raise


if __name__ == "__main__":
    if "--survivors-save" in sys.argv:
        Rank(sys.argv[1]).train_and_survive()
    else:
        Rank(sys.argv[1]).train()
