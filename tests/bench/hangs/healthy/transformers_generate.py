# run: --gpus 1 -- python PROGRAM; stuck: none
"""A language model generates answers and keeps them in memory until the end."""

import json
import time

import torch
from scenario import lasting
from transformers import GPT2Config, GPT2LMHeadModel


def main():
    config = GPT2Config(vocab_size=64, n_embd=16, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=1)
    model = GPT2LMHeadModel(config).eval()
    print("generating")
    answers = []
    for prompt in lasting(torch.randint(2, 64, (20, 1, 8))):
        tokens = model.generate(prompt, attention_mask=torch.ones_like(prompt), max_new_tokens=20, pad_token_id=1)
        answers.append(tokens[0].tolist())
        time.sleep(0.3)
    with open("answers.json", "w") as file:
        json.dump(answers, file)


if __name__ == "__main__":
    main()
