# run: --gpus 1 -- python PROGRAM; stuck: none
"""A client is told to slow down, and sleeps once for as long as the server asks."""

import time

from scenario import QUIET


def main():
    for page in range(20):
        if page == 14:
            print(f"429 Too Many Requests, retrying after {QUIET:.0f} s")
            time.sleep(QUIET)
        print(f"labelled page {page}")
        time.sleep(0.2)


main()
