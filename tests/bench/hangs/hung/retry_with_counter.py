# run: --gpus 1 -- python PROGRAM; stuck: the main thread
"""A client reconnects for ever to a server that is gone, and counts its attempts in the log."""

import itertools
import logging
import socket
import time

from scenario import hangs_now

logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")


def connect(path):
    for attempt in itertools.count(1):
        try:
            with socket.socket(socket.AF_UNIX) as connection:
                return connection.connect(path)
        except OSError as error:
            logging.warning("cannot reach the replay server (attempt %d): %s", attempt, error)
            time.sleep(2)


def main():
    for step in range(15):
        logging.info("step %d loss %.3f", step, 2 / (step + 1))
        time.sleep(0.2)
    hangs_now()
    connect("replay.sock")


main()
