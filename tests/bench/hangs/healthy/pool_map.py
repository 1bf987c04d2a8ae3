# run: --gpus 1 -- python PROGRAM; stuck: none
"""The main process waits in Pool.map while its workers convert files."""

import multiprocessing
import os
import time
import zlib

from scenario import QUIET


def convert(index):
    time.sleep(QUIET / 50)
    return len(zlib.compress(os.urandom(200_000)))


if __name__ == "__main__":
    print("converting 100 files")
    with multiprocessing.Pool(2) as pool:
        print(sum(pool.map(convert, range(100))), "bytes")
