# run: --gpus 1 -- python PROGRAM; stuck: none
"""After its steps, a program writes a checkpoint to slow storage, beside a thread that prints heartbeats."""

import os
import threading
import time

from scenario import lasting


def heartbeat():
    while True:
        time.sleep(5)
        print(time.strftime("%X"), "heartbeat")


def save(path):
    with open(path + ".tmp", "wb") as file:
        for tensor in lasting([bytes(100_000)]):
            file.write(tensor)
            time.sleep(0.25)
    os.rename(path + ".tmp", path)


threading.Thread(target=heartbeat, daemon=True).start()
for step in range(15):
    print(f"step {step} loss {3 / (step + 1):.3f}")
    time.sleep(0.2)
save(os.path.join(os.environ["TRAINYARD_OUTPUT"], "model.ckpt"))
