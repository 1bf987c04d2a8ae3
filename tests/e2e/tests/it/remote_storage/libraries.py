"""Saves and loads with the usual libraries. Each rank is on its own node, in the same directory of an object store."""

import os
import shutil
import sqlite3

import h5py
import lightning
import numpy
import safetensors.torch
import torch
import torch.distributed.checkpoint as checkpoint
import transformers
from torch import distributed

distributed.init_process_group("gloo")
rank = distributed.get_rank()

for step in range(3):
    weights = torch.full((3_000_000,), float(step))
    checkpoint.save({"a": weights, "b": weights + 1}, checkpoint_id="partial")
    if rank == 0:
        os.rename("partial", f"step-{step}")
        if step:
            shutil.rmtree(f"step-{step - 1}")
        torch.save(weights, "best.pt")
        safetensors.torch.save_file({"a": weights}, "best.safetensors")
        numpy.savez("best.npz", a=weights.numpy())
        with h5py.File("all.h5", "a") as file:
            file[str(step)] = weights.numpy()
        database = sqlite3.connect("all.db")
        database.execute(f"create table step{step} as select {step}")
        database.close()
    distributed.barrier()
    loaded = {"a": torch.empty_like(weights), "b": torch.empty_like(weights)}
    checkpoint.load(loaded, checkpoint_id=f"step-{step}")
    with h5py.File("all.h5") as file:
        copies = [loaded["a"], loaded["b"] - 1, file[str(step)][:], numpy.load("best.npz")["a"]]
    copies += [torch.load("best.pt", mmap=True), safetensors.torch.load_file("best.safetensors")["a"]]
    assert all(numpy.array_equal(copy, weights) for copy in copies)
    database = sqlite3.connect("all.db")
    assert database.execute(f"select * from step{step}").fetchone() == (step,)
    database.close()
    del copies
    distributed.barrier()

tokens = [{"input_ids": torch.arange(8), "labels": torch.arange(8)}] * 8
config = transformers.GPT2Config(n_layer=1, n_embd=8, n_head=1, vocab_size=8, bos_token_id=0, eos_token_id=0)
for steps in 3, 5:
    arguments = transformers.TrainingArguments("hf", max_steps=steps, save_steps=1, save_total_limit=1, use_cpu=True, ddp_backend="gloo")
    transformers.Trainer(transformers.GPT2LMHeadModel(config), arguments, train_dataset=tokens).train(resume_from_checkpoint=steps > 3)
    distributed.barrier()
    assert os.listdir("hf") == [f"checkpoint-{steps}"], os.listdir("hf")
    distributed.barrier()


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch):
        return self.layer(batch).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())


last = None
for epochs in 2, 4:
    trainer = lightning.Trainer(max_epochs=epochs, num_nodes=2, devices=1, strategy="ddp", enable_progress_bar=False)
    trainer.fit(Model(), torch.utils.data.DataLoader(torch.ones(4, 1)), ckpt_path=last)
    last = trainer.checkpoint_callback.best_model_path
    assert torch.load(last)["epoch"] == epochs - 1
