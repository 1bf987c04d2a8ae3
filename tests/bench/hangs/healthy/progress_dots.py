# run: --gpus 1 -- python PROGRAM; stuck: none
"""The only sign of progress is a dot for each file, without a line break."""

import hashlib
import os
import time

from scenario import lasting


def main():
    seen = set()
    for _ in lasting():
        seen.add(hashlib.sha256(os.urandom(100_000)).digest())
        print(".", end="", flush=True)
        time.sleep(1)
    print(len(seen), "unique files")


main()
