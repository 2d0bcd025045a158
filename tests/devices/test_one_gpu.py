"""``stretto join`` on one GPU: two copies of a training share it. This file is also their script.

``make gpu`` prints how far their weights are from those of the script alone, their time and their memory. The stand-in
runs the same code with smaller models, a compiler that generates no kernels, and without autocast.
"""

import os
import statistics
import subprocess
import sys
import time
from itertools import pairwise
from pathlib import Path

import pytest
import torch
from support.devices import DEVICE, IS_REAL
from torch import nn
from torch.utils.data import DataLoader

from stretto.core.linux import peak_memory

WIDTH, LAYERS, RANK, LENGTH = (1024, 4, 128, 128) if IS_REAL else (64, 1, 64, 4)
WORDS, BATCH, ACCUMULATION, STEPS = 256, 4, 4, 40
FAILING_STEP = 10
BACKEND = "inductor" if IS_REAL else "aot_eager"


class Observer:
    """Times the steps. With ``kills``, machine 1 fails once, and machine 0 goes slowly until it is back."""

    def __init__(self, machine, kills):
        self.machine = machine
        self.kills = kills
        self.is_back = machine == "1" and Path("died").exists()
        self.times = []

    def on_step(self):
        self.times.append(time.monotonic())
        step = len(self.times)
        if self.is_back:
            Path("step").write_text(str(step))
        elif self.kills and (self.machine, step) == ("1", FAILING_STEP):
            Path("died").touch()
            os.kill(os.getpid(), 9)
        elif self.kills and self.machine == "0" and step > FAILING_STEP and read_step_of_other() < step - 1:
            time.sleep(1 if read_step_of_other() else 5)

    def save(self, model, initial):
        result = {
            "update": flatten(model) - initial,
            "seconds": statistics.median(b - a for a, b in pairwise(self.times[-8:])),
            "on_device": torch.accelerator.max_memory_allocated() if IS_REAL else None,
            "on_host": peak_memory(),
        }
        torch.save(result, f"{self.machine}.pt")


def read_step_of_other():
    return int(Path("step").read_text() or 0) if Path("step").exists() else 0


def flatten(model):
    return torch.cat([p.detach().float().cpu().flatten() for p in model.parameters() if p.requires_grad])


def make_rows():
    """Each token follows from the one before, so there is something to learn."""
    starts = torch.randint(WORDS, (STEPS * ACCUMULATION * BATCH, 1), generator=torch.Generator().manual_seed(1))
    return (starts + 3 * torch.arange(LENGTH + 1)) % WORDS


def plain(observer, compiles):
    blocks = (module for _ in range(2 * LAYERS) for module in (nn.Linear(WIDTH, WIDTH), nn.GELU()))
    model = nn.Sequential(nn.Embedding(WORDS, WIDTH), *blocks, nn.Linear(WIDTH, WORDS)).to(DEVICE)
    initial = flatten(model)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, eps=1e-5, fused=True)
    scaler = torch.amp.GradScaler(DEVICE, 256.0)
    forward = torch.compile(model, backend=BACKEND) if compiles else model
    for number, rows in enumerate(DataLoader(make_rows(), BATCH, shuffle=True), 1):
        tokens = rows.to(DEVICE)
        with torch.autocast(DEVICE, torch.float16, enabled=IS_REAL):
            loss = nn.functional.cross_entropy(forward(tokens[:, :-1]).transpose(1, 2), tokens[:, 1:])
        scaler.scale(loss / ACCUMULATION).backward()
        if number % ACCUMULATION == 0:
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            observer.on_step()
    observer.save(model, initial)


def lora(observer, compiles):
    import peft
    import transformers

    if not IS_REAL:
        os.environ["ACCELERATE_TORCH_DEVICE"] = DEVICE

    class Callback(transformers.TrainerCallback):
        def on_step_end(self, *_, **__):
            observer.on_step()

    sizes = {"hidden_size": WIDTH, "intermediate_size": 2 * WIDTH, "num_hidden_layers": LAYERS}
    config = transformers.LlamaConfig(vocab_size=WORDS, num_attention_heads=4, attn_implementation="eager", **sizes)
    model = peft.get_peft_model(
        transformers.LlamaForCausalLM(config), peft.LoraConfig(r=RANK, target_modules="all-linear")
    )
    initial = flatten(model)
    arguments = transformers.TrainingArguments(
        f"out-{observer.machine}",
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=ACCUMULATION,
        max_steps=STEPS,
        learning_rate=1e-3,
        adam_epsilon=1e-5,
        optim="adamw_torch_fused",
        fp16=IS_REAL,
        torch_compile_backend=BACKEND if compiles else None,
        dataloader_pin_memory=IS_REAL,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    rows = [{"input_ids": row, "labels": row} for row in make_rows()]
    transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[Callback]).train()
    assert next(model.parameters()).device.type == DEVICE
    observer.save(model, initial)


def run(folder, loop, variant, *join):
    """Return the result of the script alone, or of its machine 1, and what the command has said."""
    folder.mkdir(exist_ok=True)
    first_gpu = os.environ.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0]
    environ = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1]), "CUDA_VISIBLE_DEVICES": first_gpu}
    launcher = [sys.executable, "-m", "stretto", "join", "--local=2", *join, "--"] if join else []
    words = [*launcher, sys.executable, __file__, loop, variant, "{machine}" if join else "alone"]
    done = subprocess.run(words, cwd=folder, env=environ, stderr=subprocess.PIPE, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return torch.load(folder / ("1.pt" if join else "alone.pt")), done.stderr


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    results = {}

    def find(loop, variant):
        key = loop, variant if variant == "compiled" else "exact"
        if key not in results:
            results[key], _ = run(tmp_path_factory.mktemp("alone"), *key)
        return results[key]

    return find


def describe(alone, joined, difference):
    added = f"{1e3 * (joined['seconds'] - alone['seconds']):+.0f} ms in a step of {1e3 * alone['seconds']:.0f} ms"
    memories = [
        f"{(joined[key] - alone[key]) / 1e6:+,.0f} MB {place}"
        for key, place in (("on_device", "on the GPU"), ("on_host", "in the script's host memory"))
        if alone[key] is not None
    ]
    return ", ".join([f"the update differs by {difference:.1e} of its norm", added, *memories])


@pytest.mark.proof
@pytest.mark.network
@pytest.mark.parametrize("variant", ["exact", "compiled", "rounded", "killed"])
@pytest.mark.parametrize("loop", ["plain", "lora"])
def test_two_copies_on_one_gpu_train_the_model_of_the_script_alone(alone, tmp_path, loop, variant):
    """The copies share the GPU's time, so a step gains nothing, and what it takes longer is the cost of Stretto."""
    if loop == "lora":
        pytest.importorskip("peft")
    strategy = "allreduce(codec=scaled_int4)" if variant == "rounded" else "allreduce"
    expected = alone(loop, variant)
    joined, said = run(tmp_path, loop, variant, f"--strategy={strategy}")
    difference = float((joined["update"] - expected["update"]).norm() / expected["update"].norm())
    print(f"\n{loop}, {variant}: {describe(expected, joined, difference)}")
    assert "will not be" not in said and "all machines have the final model" in said, said
    assert ("has caught up" in said) == (variant == "killed")
    assert difference < (0.2 if variant == "rounded" else 0.05 if IS_REAL else 1e-3)


if __name__ == "__main__":
    loop, variant, machine = sys.argv[1:]
    torch.manual_seed(0)
    {"plain": plain, "lora": lora}[loop](Observer(machine, kills=variant == "killed"), compiles=variant == "compiled")
