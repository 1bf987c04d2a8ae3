"""One worker of a batch inference. It loads the model once, and handles its share of the batches."""

import os
from collections.abc import Callable
from pathlib import Path

BATCHES = range(10)


def load_model() -> Callable[[int], str]:
    """Replace this with your model."""
    print("loading the model")
    return lambda batch: f"{batch} squared is {batch**2}\n"


def main() -> None:
    index, count = int(os.environ["TRAINYARD_SWEEP_INDEX"]), int(os.environ["TRAINYARD_SWEEP_COUNT"])
    model = load_model()
    for batch in BATCHES[index::count]:
        result = Path(os.environ["TRAINYARD_OUTPUT"], f"batch-{batch}.txt")
        if not result.exists():
            # After the rename, a result is whole, so a retry can skip it.
            draft = result.with_suffix(".part")
            draft.write_text(model(batch))
            draft.rename(result)


if __name__ == "__main__":
    main()
