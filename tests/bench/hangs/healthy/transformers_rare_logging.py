# run: --gpus 1 -- python PROGRAM; stuck: none
"""A Trainer without a progress bar logs every 500 steps, which it does not reach."""

import os
import time

import torch
from scenario import QUIET
from transformers import BertConfig, BertForSequenceClassification, Trainer, TrainingArguments, default_data_collator


def collate(rows):
    time.sleep(QUIET / 80)
    return default_data_collator(rows)


config = BertConfig(vocab_size=64, hidden_size=16, num_hidden_layers=1, num_attention_heads=2, intermediate_size=16)
rows = [{"input_ids": torch.randint(64, (8,)), "labels": index % 2} for index in range(1000)]
args = TrainingArguments(os.environ["TRAINYARD_OUTPUT"], use_cpu=True, max_steps=80, disable_tqdm=True, report_to="none")
print("***** Running training *****")
Trainer(model=BertForSequenceClassification(config), args=args, train_dataset=rows, data_collator=collate).train()
