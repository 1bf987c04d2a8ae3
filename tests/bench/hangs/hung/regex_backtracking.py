# run: --gpus 1 -- python PROGRAM; stuck: the main thread
"""A regular expression backtracks without end on one document."""

import re
import time

from scenario import hangs_now

SENTENCE = re.compile(r"^(\w+\s?)+$")


def main():
    documents = ["a short sentence"] * 12 + ["x" * 80 + "!"]
    for number, document in enumerate(documents):
        print(f"cleaned {number} documents")
        time.sleep(0.2)
        if number == 12:
            hangs_now()
        SENTENCE.match(document)


main()
