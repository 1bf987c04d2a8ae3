# run: --gpus 1 -- python PROGRAM; stuck: none
"""The main thread waits for a pool of threads that fetch files with occasional retries."""

import logging
import time
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

from scenario import QUIET

logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")


def fetch(number):
    if number % 15 == 0:
        logging.error("Connection reset by peer, retrying")
    time.sleep(QUIET / 30)
    Path(f"{number}.jpg").write_bytes(bytes(3000))


with ThreadPoolExecutor(4) as pool:
    done, _ = wait([pool.submit(fetch, number) for number in range(120)])
print(len(done), "files")
