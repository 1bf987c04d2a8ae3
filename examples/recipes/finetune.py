"""Fine-tunes a tiny language model with transformers' Trainer, and continues from its last checkpoint after a preemption.

The model is built from a configuration and learns to count, so nothing is downloaded. For real work, replace the model and the data.
"""

import argparse
import signal
import sys
from pathlib import Path
from typing import Any

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments

TOKENS, LENGTH = 64, 8


class SaveOnSigterm(TrainerCallback):
    """Saves a checkpoint and stops at the end of the step in which any rank receives SIGTERM."""

    def __init__(self) -> None:
        self.received = False
        signal.signal(signal.SIGTERM, self.receive)

    def receive(self, *_: Any) -> None:
        self.received = True

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        # The signal reaches the ranks at different times, but all of them must save in the same step.
        received = torch.tensor(int(self.received), device=args.device)
        if torch.distributed.is_initialized():
            torch.distributed.all_reduce(received)
        if received:
            control.should_save = control.should_training_stop = True


def last_checkpoint(directory: str) -> "str | None":
    """Ignores a checkpoint that was interrupted before Trainer wrote its state."""
    complete = [state.parent for state in Path(directory).glob("checkpoint-*/trainer_state.json")]
    return str(max(complete, key=lambda path: int(path.name.split("-")[1]))) if complete else None


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, fromfile_prefix_chars="@")
    parser.add_argument("--steps", type=int, default=400)
    steps = parser.parse_args().steps

    config = GPT2Config(vocab_size=TOKENS, n_positions=LENGTH, n_embd=32, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
    sequences = [torch.arange(first, first + LENGTH) % TOKENS for first in range(1024)]
    arguments = TrainingArguments(
        output_dir="checkpoints",
        max_steps=steps,
        learning_rate=3e-3,
        logging_steps=20,
        save_steps=200,
        save_total_limit=2,
        disable_tqdm=True,
        use_cpu=not torch.cuda.is_available(),
        ddp_find_unused_parameters=False,
    )
    trainer = Trainer(
        model=GPT2LMHeadModel(config),
        args=arguments,
        train_dataset=[{"input_ids": sequence, "labels": sequence} for sequence in sequences],
        callbacks=[SaveOnSigterm()],
    )
    checkpoint = last_checkpoint(arguments.output_dir)
    print(f"rank {arguments.process_index} of {arguments.world_size} starts from {checkpoint or 'scratch'}")
    trainer.train(resume_from_checkpoint=checkpoint)
    if trainer.state.global_step < steps:
        sys.exit(128 + signal.SIGTERM)
    trainer.save_model("model")


if __name__ == "__main__":
    main()
