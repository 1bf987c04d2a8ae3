"""Prepares data, fine-tunes with transformers on two nodes, and evaluates. Training crashes, and one command continues it with fixed code.

Then half of a LoRA sweep crashes, and one command repairs it with its merge.

Two users do this twice each, with the same names in the experiment that they share.
"""

import subprocess
from pathlib import Path

from .site import Failure, Site

CHECKOUT = Path(__file__).resolve().parents[2]
ENVIRONMENT = CHECKOUT / "target/frameworks/torch"
RUN = "cd pipeline; trainyard run -c debug --venv /home/torch --context ."
TRAIN = (
    "-n train --nodes 2 -g 1 --depends-on prepare --torchrun -- "
    "python train.py '$TRAINYARD_INPUTS/prepare/tokens.pt' --out '$TRAINYARD_OUTPUT'"
)
PREPARE = """\
import sys, torch
tokens = torch.stack([torch.arange(first, first + 8) % 64 for first in range(256)])
torch.save({"tokens": tokens, "label": sys.argv[2]}, sys.argv[1])
"""
TRAINING = """\
import sys, torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint
from settings import CRASH_AT

class Crash(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        assert state.global_step != CRASH_AT, "a bug in the training code"

data, out = torch.load(sys.argv[1]), sys.argv[3]
config = GPT2Config(vocab_size=64, n_positions=8, n_embd=32, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
arguments = TrainingArguments(out, max_steps=150, save_steps=50, learning_rate=3e-3, disable_tqdm=True, use_cpu=True)
rows = [{"input_ids": row, "labels": row} for row in data["tokens"]]
trainer = Trainer(model=GPT2LMHeadModel(config), args=arguments, train_dataset=rows, callbacks=[Crash()])
checkpoint = get_last_checkpoint(out)
print(f"rank {arguments.process_index} has {data['label']} and starts from {(checkpoint or 'scratch').split('/')[-1]}")
trainer.train(resume_from_checkpoint=checkpoint)
trainer.model.config.label = data["label"]
trainer.save_model(f"{out}/model")
"""
EVALUATE = """\
import sys, torch
from transformers import GPT2LMHeadModel
model, tokens = GPT2LMHeadModel.from_pretrained(sys.argv[1]), torch.arange(8)[None]
print(f"the model of {model.config.label} has learnt: {model(tokens, labels=tokens).loss.item() < 3}")
"""
LORA = """\
import sys, torch
from peft import LoraConfig, get_peft_model
from transformers import GPT2LMHeadModel
from settings import BROKEN_RANKS

base, rank, out = sys.argv[1:]
assert int(rank) not in BROKEN_RANKS, "a bug for this rank"
model = get_peft_model(GPT2LMHeadModel.from_pretrained(base), LoraConfig(r=int(rank), task_type="CAUSAL_LM", fan_in_fan_out=True))
optimizer, tokens = torch.optim.Adam(model.parameters(), 1e-2), torch.arange(8).flip(0)[None]
for _ in range(20):
    loss = model(tokens, labels=tokens).loss
    loss.backward(), optimizer.step(), optimizer.zero_grad()
print(f"loss={loss.item():.4f}")
model.save_pretrained(out)
"""
MERGE = """\
import sys
from peft import AutoPeftModelForCausalLM
for adapter in sys.argv[1:]:
    model = AutoPeftModelForCausalLM.from_pretrained(adapter)
    print(f"merged rank {model.peft_config['default'].r} into {model.merge_and_unload().config.label}")
"""
SWEEP = (
    "-n lora -g 1 --param RANK=2,4 --depends-on train -- "
    "python lora.py '$TRAINYARD_INPUTS/train/model' '$PARAM_RANK' '$TRAINYARD_OUTPUT'"
)


def expect(output: str, *texts: str) -> None:
    for text in texts:
        if text not in output:
            raise Failure(f"`{text}` is missing in:\n{output}")


def pipeline(site: Site, user: str, label: str) -> None:
    files = {"prepare.py": PREPARE, "train.py": TRAINING, "evaluate.py": EVALUATE, "settings.py": "CRASH_AT = 70\n"}
    for name, text in files.items():
        site.run(user, f"mkdir -p pipeline; cat >pipeline/{name}", text)
    site.run(user, f"{RUN} -d --new -n prepare -g 0 -- python prepare.py '$TRAINYARD_OUTPUT/tokens.pt' {label}")
    site.run(user, f"{RUN} -d --new {TRAIN}")
    site.run(user, f"{RUN} -d --new -n evaluate -g 0 --depends-on train -- python evaluate.py '$TRAINYARD_INPUTS/train/model'")
    crashed = site.attempt(user, "trainyard logs -f train 2>&1").stdout
    expect(crashed, *(f"rank {rank} has {label} and starts from scratch" for rank in (0, 1)), "a bug in the training code")

    site.run(user, "echo CRASH_AT = None >pipeline/settings.py")
    continued = site.run(user, f"{RUN} --continue {TRAIN} 2>&1")
    expect(continued, *(f"rank {rank} has {label} and starts from checkpoint-50" for rank in (0, 1)), "trainyard job retry")
    again = site.run(user, "trainyard job retry evaluate; trainyard job wait evaluate; trainyard logs evaluate")
    expect(again, f"of {label} has learnt: True")


def repaired_sweep(site: Site, user: str, label: str) -> None:
    """The merge finds the base model only by the path that PEFT has stored."""
    for name, text in {"lora.py": LORA, "merge.py": MERGE, "settings.py": "BROKEN_RANKS = [4]\n"}.items():
        site.run(user, f"cat >pipeline/{name}", text)
    site.run(user, f"{RUN} -d --new {SWEEP}")
    site.run(user, f"{RUN} -d --new -n merge -g 0 --depends-on lora -- 'python merge.py $TRAINYARD_INPUTS/lora-*'")
    expect(site.attempt(user, "trainyard job wait lora merge 2>&1").stdout, "1 of 3 jobs")
    expect(site.run(user, "trainyard job explain merge"), "never started, because lora-", "a bug for this rank")

    site.run(user, "echo BROKEN_RANKS = [] >pipeline/settings.py")
    expect(site.run(user, f"{RUN} --continue --with-dependents {SWEEP} 2>&1"), "continued 1 job", "2 of 2 jobs succeeded")
    merged = site.run(user, "trainyard job wait lora merge; trainyard logs merge")
    expect(merged, *(f"merged rank {rank} into {label}" for rank in (2, 4)))


def check(site: Site) -> int:
    if not ENVIRONMENT.is_dir():
        raise Failure(f"{ENVIRONMENT} is missing; run `tests/setup/frameworks torch`")
    # The site does not see every directory of the machine. Hard links are faster, but need one file system.
    copy = [f"{ENVIRONMENT}/.", site.directory / "home/torch"]
    if subprocess.run(["cp", "--archive", "--link", *copy], capture_output=True, check=False).returncode:
        subprocess.run(["cp", "--archive", *copy], check=True)
    for turn in (1, 2):
        for user in ("ann", "carl"):
            pipeline(site, user, f"{user}-{turn}")
            repaired_sweep(site, user, f"{user}-{turn}")
            print("passed", user, turn, flush=True)
    deleted = site.run("ann", "trainyard job delete -y --files --filter 'name >= train AND name < traio AND user = ann' 2>&1")
    expect(deleted, "deletes 4 jobs")
    models = site.run("admin", "find /srv/storage/workspaces/lab/experiments/runs/jobs -path '*/results/model' -printf '%u\\n'")
    if models.split() != ["carl", "carl"]:
        raise Failure(f"only the two models of carl should be left, but there are models of: {models.split()}")
    return 0
