# run: --gpus 1 -- python PROGRAM; stuck: the main thread
"""A loop polls a queue whose producer has exited, while W&B records system metrics."""

import multiprocessing
import os
import queue
import time

import wandb
from scenario import hangs_now


def produce(episodes):
    for episode in range(15):
        episodes.put(episode * 1.5)
        time.sleep(0.2)
    hangs_now()


def main():
    wandb.init(project="agents", mode="offline", dir=os.environ["TRAINYARD_OUTPUT"], settings={"x_stats_sampling_interval": 2})
    episodes = multiprocessing.Queue()
    multiprocessing.Process(target=produce, args=(episodes,)).start()
    while True:
        try:
            reward = episodes.get(timeout=1)
        except queue.Empty:
            continue
        wandb.log({"reward": reward})


if __name__ == "__main__":
    main()
