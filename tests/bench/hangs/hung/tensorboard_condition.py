# run: --gpus 1 -- python PROGRAM; stuck: the main thread
"""A program that logs only to TensorBoard misses the notification of its checkpoint thread."""

import os
import threading
import time

from scenario import hangs_now
from tensorboardX import SummaryWriter

saved = threading.Condition()


def save():
    with saved:
        saved.notify()


writer = SummaryWriter(os.environ["TRAINYARD_OUTPUT"], flush_secs=1)
for step in range(1, 1000):
    writer.add_scalar("loss", 1 / step, step)
    time.sleep(0.2)
    if step % 20 == 0:
        saver = threading.Thread(target=save)
        saver.start()
        saver.join()
        with saved:
            hangs_now()
            saved.wait()
