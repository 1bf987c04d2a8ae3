# run: --gpus 1 -- python PROGRAM; stuck: both processes
"""The parent joins a child before it reads the child's large result from a queue."""

import multiprocessing
import time

from scenario import hangs_now


def embed(results):
    for batch in range(10):
        print(f"embedded batch {batch + 1} of 10")
        time.sleep(0.3)
    hangs_now()
    results.put(bytes(4_000_000))


def main():
    results = multiprocessing.Queue()
    child = multiprocessing.Process(target=embed, args=(results,))
    child.start()
    child.join()
    print(len(results.get()))


if __name__ == "__main__":
    main()
