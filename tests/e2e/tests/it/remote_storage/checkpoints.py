"""Saves checkpoints in the usual ways until it is stopped, after checking those of the earlier attempts.

checkpoints.py NOTES runs in the storage. NOTES is a directory outside it, which records each save that has returned.
"""

import mmap
import os
import random
import shutil
import sys
import time
import traceback
import zipfile
from pathlib import Path
from threading import Thread

NOTES, ATTEMPT = Path(sys.argv[1]), os.environ["TRAINYARD_ATTEMPT"]


def weights(step):
    return b"%08d" % step + random.Random(step).randbytes(100_000)


def write(path, data, mode="wb"):
    with open(path, mode) as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())


def replace(home, step):
    write(home / "partial", weights(step))
    os.replace(home / "partial", home / "0")


def rotate(home, step):
    write(home / str(step), weights(step))
    (home / str(step - 1)).unlink(missing_ok=True)


def shards(home, step):
    (home / "partial").mkdir(exist_ok=True)
    write(home / "partial/0", weights(step)[:500])
    write(home / "partial/1", weights(step)[500:])
    os.rename(home / "partial", home / str(step))
    shutil.rmtree(home / str(step - 1), ignore_errors=True)


def seek(home, step):
    with open(home / str(step), "wb") as file:
        with zipfile.ZipFile(file, "w") as archive:
            archive.writestr("weights", weights(step))
        file.flush()
        os.fsync(file.fileno())
    (home / str(step - 1)).unlink(missing_ok=True)


def mapped(home, step):
    with open(home / str(step), "w+b") as file:
        file.truncate(len(weights(step)))
        with mmap.mmap(file.fileno(), 0) as memory:
            memory[:] = weights(step)
            memory.flush()
    (home / str(step - 1)).unlink(missing_ok=True)


def append(home, step):
    write(home / "0", b"%d\n" % step, "ab")


def load(save, path):
    """Returns the step of a complete checkpoint, or 0."""
    try:
        if save is append:
            return int(path.read_text().split()[-1])
        if save is seek:
            data = zipfile.Path(path, "weights").read_bytes()
        else:
            data = b"".join(part.read_bytes() for part in ([path / "0", path / "1"] if save is shards else [path]))
        return int(data[:8]) if data == weights(int(data[:8])) else 0
    except (ValueError, FileNotFoundError, zipfile.BadZipFile):
        return 0


def train(save):
    home, notes = Path(save.__name__), NOTES / save.__name__
    home.mkdir(exist_ok=True)
    found = [load(save, path) for path in sorted(home.glob("[0-9]*"), key=lambda path: int(path.name))]
    # After a rename, a program may trust the newest name.
    step = max(found[-1:] if save in (replace, shards) else found, default=0)
    saved = int(notes.read_text().split()[-1]) if notes.exists() else 0
    if step < saved:
        write(NOTES / "lost", f"attempt {ATTEMPT}: {home} saved step {saved}, and finds {found}\n", "a")
    while not (NOTES / "stop").exists():
        step += 1
        save(home, step)
        write(notes, f"attempt-{ATTEMPT} {step}\n", "a")
        time.sleep(0.01)


def run(save):
    try:
        train(save)
    except Exception:
        traceback.print_exc()
        os._exit(1)


write(NOTES / "pid", str(os.getpid()), "w")
for way in replace, rotate, shards, seek, mapped, append:
    Thread(target=run, args=[way]).start()
