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
from typing import NamedTuple

import pytest
import torch
from support.device_memory import BUDGET, assert_within_budget, find_added_memory, watch_memory
from support.devices import DEVICE, IS_REAL, PYTHONPATH
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader

from stretto.core.linux import peak_memory

WIDTH, LENGTH = (2048, 31) if IS_REAL else (128, 4)
WORDS, BATCH, STEPS = 32, 4, 36
FAILING_STEP = 12
BACKEND = "inductor" if IS_REAL else "aot_eager"
EXACT = 0.05 if IS_REAL else 1e-3
TWO = "--local=2 --share=1,1"


class Case(NamedTuple):
    """A training, and the ``options`` of ``stretto join``. Two machines draw other dropout masks than one."""

    options: str
    tolerance: float = EXACT
    accumulation: int = 1
    has_batch_norm: bool = True
    dropout: float = 0.0
    rnn_dropout: float = 0.0
    victim: str | None = "1"
    compiles: bool = False
    says: str = "share the micro-batches"


CASES = {
    "slices": Case(f"{TWO} --strategy=allreduce", has_batch_norm=False, says="slice each batch"),
    "micro-batches": Case(f"{TWO} --strategy=allreduce", accumulation=4),
    "turns": Case("--local=2 --divide=turns", 0.5, dropout=0.02, rnn_dropout=0.02, says="take turns"),
    "one-machine": Case("--local=1", dropout=0.2, victim="0", says="replays its finished steps"),
    "rounded": Case(f"{TWO} --strategy=allreduce(codec=scaled_int4)", 0.2, accumulation=2, dropout=0.02, victim=None),
    "distillation": Case(f"{TWO} --strategy=allreduce", accumulation=8),
    "compiled": Case(f"{TWO} --strategy=allreduce", accumulation=2, victim=None, compiles=True),
    "lora": Case(f"{TWO} --strategy=allreduce", accumulation=2, says="It matches single-machine training"),
}


class Observer:
    """Times the steps. The victim fails once, and the other machine goes slowly until it is back."""

    def __init__(self, model, machine, victim):
        self.model = model
        self.initial = flatten(model)
        assert self.initial.nbytes > 1.5 * BUDGET, "a second copy of the gradients must exceed the budget"
        self.write_peak = watch_memory(model, machine)
        self.machine = machine
        self.victim = victim
        self.is_back = machine == victim and Path("died").exists()
        self.waits = True
        self.times = []

    def on_step(self):
        self.times.append(time.monotonic())
        step = len(self.times)
        if self.is_back:
            Path("step").write_text(str(step))
        elif (self.machine, step) == (self.victim, FAILING_STEP):
            self.write_peak()
            os.mkfifo("died")  # (a restart would hide a regular file)
            os.kill(os.getpid(), 9)
        elif self.waits and Path("died").exists():
            other = read_step_of_other()
            self.waits = other < step - 2
            time.sleep(1 if other else 5)

    def save(self):
        result = {
            "update": flatten(self.model) - self.initial,
            "seconds": statistics.mean(b - a for a, b in pairwise(self.times[-9:])),
            "on_host": peak_memory(),
        }
        torch.save(result, f"{self.machine}.pt")


def read_step_of_other():
    return int(Path("step").read_text() or 0) if Path("step").exists() else 0


def flatten(model):
    return torch.cat([p.detach().cpu().float().flatten() for p in model.parameters() if p.requires_grad])


def make_rows(case):
    """Each token follows from the one before, so there is something to learn."""
    starts = torch.randint(WORDS, (STEPS * case.accumulation * BATCH, 1), generator=torch.Generator().manual_seed(1))
    return (starts + 3 * torch.arange(LENGTH + 1)) % WORDS


class Mixed(nn.Module):
    """The layers for which a GPU has operators of its own, and then wide ones, which take the memory."""

    def __init__(self, case, narrow=32):
        super().__init__()
        self.embedding = nn.Embedding(WORDS, narrow)
        self.convolution = nn.Conv1d(narrow, narrow, 3, padding=1, bias=False)
        self.norm = nn.BatchNorm1d(narrow) if case.has_batch_norm else nn.Identity()
        self.lstm = nn.LSTM(narrow, narrow, 2, batch_first=True, dropout=case.rnn_dropout)
        self.attention = nn.MultiheadAttention(narrow, 2, case.dropout, batch_first=True)
        self.widen = nn.Sequential(nn.Dropout(case.dropout), nn.Linear(narrow, WIDTH))
        self.blocks = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(16))
        self.head = nn.Linear(WIDTH, WORDS)

    def forward(self, tokens):
        x = self.norm(self.convolution(self.embedding(tokens).mT)).mT
        x = x + self.lstm(x)[0]
        x = self.widen(x + self.attention(x, x, x, key_padding_mask=tokens == 0, need_weights=False)[0])
        for block in self.blocks:
            x = x + block(x).tanh() / 4
        return self.head(x)


def plain(case, machine):
    model = Mixed(case).to(DEVICE)
    observer = Observer(model, machine, case.victim)
    optimizer = torch.optim.AdamW(model.parameters(), 0.02 / WIDTH, eps=1e-5, fused=True)
    scaler = torch.amp.GradScaler(DEVICE, 256.0)
    forward = torch.compile(model, backend=BACKEND) if case.compiles else model
    for number, rows in enumerate(DataLoader(make_rows(case), BATCH, shuffle=True), 1):
        tokens = rows.to(DEVICE)
        with torch.autocast(DEVICE, torch.float16, enabled=IS_REAL):
            loss = nn.functional.cross_entropy(forward(tokens[:, :-1]).transpose(1, 2), tokens[:, 1:])
        scaler.scale(loss / case.accumulation).backward()
        if number % case.accumulation == 0:
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            observer.on_step()
    observer.save()


def distillation(case, machine):
    """The inputs of a step exceed the budget too, and so does a moving average of the weights."""
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(16))).to(DEVICE)
    teacher = nn.Linear(WIDTH, WIDTH).to(DEVICE).requires_grad_(False).eval()
    average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.9)).requires_grad_(False)
    observer = Observer(model, machine, case.victim)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    images = torch.randn(3 * WIDTH, WIDTH)
    for _ in range(STEPS):
        for _ in range(case.accumulation):
            x = images.to(DEVICE) * float(torch.rand(()))
            with torch.no_grad():
                targets = teacher(x)
            with torch.autocast(DEVICE, torch.float16, enabled=IS_REAL):
                loss = nn.functional.mse_loss(model(x), targets) * WIDTH
            loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        average.update_parameters(model)
        observer.on_step()
    observer.save()


def lora(case, machine):
    import peft
    import transformers

    if not IS_REAL:
        os.environ["ACCELERATE_TORCH_DEVICE"] = DEVICE

    class Callback(transformers.TrainerCallback):
        def on_step_end(self, *_, **__):
            observer.on_step()

    sizes = {"hidden_size": WIDTH, "intermediate_size": 2 * WIDTH, "num_hidden_layers": 1}
    config = transformers.LlamaConfig(vocab_size=WORDS, num_attention_heads=4, attn_implementation="eager", **sizes)
    model = peft.get_peft_model(
        transformers.LlamaForCausalLM(config), peft.LoraConfig(r=WIDTH, target_modules="all-linear")
    )
    observer = Observer(model, machine, case.victim)
    arguments = transformers.TrainingArguments(
        f"out-{observer.machine}",
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=case.accumulation,
        max_steps=STEPS,
        learning_rate=1e-3,
        adam_epsilon=1e-5,
        optim="adamw_torch_fused",
        fp16=IS_REAL,
        dataloader_pin_memory=IS_REAL,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    rows = [{"input_ids": row, "labels": row} for row in make_rows(case)]
    transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[Callback]).train()
    assert next(model.parameters()).device.type == DEVICE
    observer.save()


def run(folder, name, *options):
    """Return the result of the script alone, or of its last machine, and what the command has said."""
    first_gpu = os.environ.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0]
    environ = os.environ | {"PYTHONPATH": PYTHONPATH, "CUDA_VISIBLE_DEVICES": first_gpu}
    launcher = [sys.executable, "-m", "stretto", "join", *options, "--"] if options else []
    words = [*launcher, sys.executable, __file__, name, "{machine}" if options else "alone"]
    done = subprocess.run(words, cwd=folder, env=environ, stderr=subprocess.PIPE, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return torch.load(max(folder.glob("?.pt" if options else "alone.pt"))), done.stderr


@pytest.mark.proof
@pytest.mark.network
@pytest.mark.parametrize("name", CASES)
def test_a_joined_training_has_the_model_and_the_memory_of_the_script_alone(tmp_path, name):
    """The copies share the GPU's time, so a step gains nothing, and what it takes longer is the cost of Stretto."""
    case = CASES[name]
    alone, _ = run(tmp_path, name)
    joined, said = run(tmp_path, name, *case.options.split())
    (tmp_path / "said").write_text(said)
    difference = float((joined["update"] - alone["update"]).norm() / alone["update"].norm())
    print(
        f"\n{name}: the update differs by {difference:.1e} of its norm,",
        f"{1e3 * (joined['seconds'] - alone['seconds']):+.0f} ms in a step of {1e3 * alone['seconds']:.0f} ms,",
        f"{max(find_added_memory(tmp_path).values()) / 1e6:+,.2f} MB on the GPU (at most {BUDGET / 1e6:.2f}),",
        f"{(joined['on_host'] - alone['on_host']) / 1e6:+,.0f} MB in the script's host memory",
    )
    assert case.says in said and "will not be" not in said, said
    assert ("has caught up" in said) == (case.victim == "1"), said
    assert difference < case.tolerance, said
    assert_within_budget(tmp_path, processes=1 + ("--local=2" in case.options) + bool(case.victim))


if __name__ == "__main__":
    name, machine = sys.argv[1:]
    torch.manual_seed(0)
    {"lora": lora, "distillation": distillation}.get(name, plain)(CASES[name], machine)
