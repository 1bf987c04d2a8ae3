# run: --gpus 1 -- python PROGRAM; stuck: none
"""After a resume, a program reads and discards the batches that it has already seen."""

import collections
import time

from scenario import lasting


def batches():
    with open("corpus.bin", "rb", buffering=0) as file:
        for offset in lasting(range(0, 4_000_000, 100_000)):
            file.seek(offset)
            time.sleep(0.05)
            yield file.read(100_000)


with open("corpus.bin", "wb") as corpus:
    corpus.write(bytes(4_000_000))
print("Resuming from step 120000, skipping the first batches")
collections.deque(batches(), maxlen=0)
print("step 120001 loss 2.113")
