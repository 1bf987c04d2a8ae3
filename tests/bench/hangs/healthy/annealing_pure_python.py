# run: --gpus 1 -- python PROGRAM; stuck: none
"""A search in pure Python prints only when it improves, which it soon stops doing."""

import random

from scenario import lasting


def length(tour):
    return sum(abs(tour[index] - tour[index - 1]) for index in range(len(tour)))


def main():
    best = random.sample(range(8), 8)
    print("initial length", length(best))
    for _ in lasting():
        candidate = random.sample(best, len(best))
        if length(candidate) < length(best):
            best = candidate
            print("new best", length(best))


main()
