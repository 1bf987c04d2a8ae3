# run: --gpus 1 -- python PROGRAM; stuck: the main thread
"""A Trainer callback waits for a file lock after a checkpoint, while CodeCarbon keeps reporting."""

import fcntl
import os
import time

import torch
from codecarbon import OfflineEmissionsTracker
from filelock import FileLock
from scenario import hangs_now
from transformers import BertConfig, BertForSequenceClassification, Trainer, TrainerCallback, TrainingArguments


class Publish(TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        time.sleep(0.2)

    def on_save(self, args, state, control, **kwargs):
        with open("registry.lock", "w") as held:
            fcntl.flock(held, fcntl.LOCK_EX)
            hangs_now()
            with FileLock("registry.lock"):
                print("published", state.global_step)


output = os.environ["TRAINYARD_OUTPUT"]
config = BertConfig(vocab_size=64, hidden_size=16, num_hidden_layers=1, num_attention_heads=2, intermediate_size=16)
rows = [{"input_ids": torch.randint(64, (8,)), "labels": index % 2} for index in range(2000)]
args = TrainingArguments(output, use_cpu=True, logging_steps=3, save_steps=15, report_to="none")
with OfflineEmissionsTracker(country_iso_code="FRA", measure_power_secs=4, output_dir=output):
    Trainer(model=BertForSequenceClassification(config), args=args, train_dataset=rows, callbacks=[Publish()]).train()
