# run: --gpus 2 --torchrun -- python PROGRAM; stuck: rank 1
"""The collator of one rank of a transformers Trainer waits for a tokenizer process that does not answer."""

import multiprocessing
import os
import time

import torch
from scenario import hangs_now
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments


class Collator:
    def __init__(self):
        self.calls = 0
        self.pipe, self.other_end = multiprocessing.Pipe()

    def __call__(self, rows):
        self.calls += 1
        time.sleep(0.2)
        if os.environ["RANK"] == "1" and self.calls == 14:
            self.pipe.send("a text in a rare script")
            hangs_now()
            self.pipe.recv()
        tokens = torch.stack([row["input_ids"] for row in rows])
        return {"input_ids": tokens, "labels": tokens}


def main():
    model = GPT2LMHeadModel(GPT2Config(vocab_size=64, n_embd=16, n_layer=1, n_head=2, n_positions=16))
    rows = [{"input_ids": torch.randint(64, (16,))} for _ in range(2000)]
    args = TrainingArguments(os.environ["TRAINYARD_OUTPUT"], use_cpu=True, ddp_backend="gloo", logging_steps=2, report_to="none")
    Trainer(model=model, args=args, train_dataset=rows, data_collator=Collator()).train()


if __name__ == "__main__":
    main()
