"""Ordinary scripts that no check and no hook may stop. They are started like those of joined_scripts.py."""

import ast
import ctypes
import itertools
import logging
import mmap
import random
import sys
import time

import joined_scripts
import torch
import torch.distributed as dist
from joined_scripts import loss_of, make_model, save
from model_scripts import step
from torch import nn
from torch.utils.data import DataLoader


def loader(samples=48, batch=4):
    return DataLoader(range(samples), batch, shuffle=True)


def train(model, batches):
    optimizer = torch.optim.Adam(model.parameters())
    for _ in batches:
        step(optimizer, loss_of(model))


def five_images():
    images = loader(5, 1)
    train(model := make_model(), itertools.islice((x for _ in itertools.count() for x in images), 40))
    save(weights=model.state_dict())


def resuming(resumes):
    model, batches = make_model(), loader(9, 1)
    optimizer = torch.optim.Adam(model.parameters())
    if resumes:
        optimizer.load_state_dict(torch.load(f"{MACHINE}.pt")["optimizer"])
    for _ in batches:
        step(optimizer, loss_of(model))
    save(optimizer=optimizer.state_dict(), length=len(batches))


def caching():
    from accelerate import Accelerator

    batches = Accelerator(cpu=True).prepare(loader())
    assert sorted(torch.cat(list(batches)).tolist()) == list(range(48))
    train(model := make_model(), batches)
    save(weights=model.state_dict())


def baseline():
    import transformers

    class Counting(nn.EmbeddingBag):
        def forward(self, input_ids, labels):
            evaluated.extend([] if self.training else labels.tolist())
            return {"loss": super().forward(input_ids).square().mean()}

    class Shuffling(transformers.Trainer):
        def _get_eval_sampler(self, dataset):
            return torch.utils.data.RandomSampler(dataset)

    evaluated, data = [], [{"input_ids": [i], "labels": i} for i in range(96)]
    arguments = transformers.TrainingArguments(
        f"out-{MACHINE}", num_train_epochs=1, eval_strategy="epoch", save_strategy="no", report_to=[], use_cpu=True
    )
    trainer = Shuffling(Counting(96, 2), arguments, train_dataset=data[24:], eval_dataset=data[:24])
    trainer.evaluate()
    assert sorted(evaluated) == list(range(24))
    evaluated.clear()
    trainer.train()
    save(weights=trainer.model.state_dict(), evaluated=evaluated)


def sharded():
    from torch.distributed.fsdp import fully_shard

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    train(model := fully_shard(make_model()), loader())
    save(weights={name: x.to_local() for name, x in model.cpu().state_dict().items()})
    dist.destroy_process_group()


def offloading():
    model = make_model()
    copies = {p: p.detach().clone() for p in model.parameters()}
    optimizers = {p: torch.optim.Adam([copy]) for p, copy in copies.items()}
    for _ in loader():
        loss_of(model).backward()
        for p, copy in copies.items():
            copy.grad, p.grad = p.grad, None
            optimizers[p].step()
            p.data.copy_(copy)
    save(weights=model.state_dict())


def with_engine(kind):
    """An inference engine has a copy of a layer, whose memory is unmapped between its rollouts."""
    model, engine = make_model(), nn.Module()
    copy = torch.frombuffer(mmap.mmap(-1, mmap.PAGESIZE), dtype=torch.float32)
    if kind == "buffer":
        engine.register_buffer("scale", copy)
    else:
        engine.weight = nn.Parameter(copy, requires_grad=False)
    if kind == "called":
        engine.__class__ = type("Engine", (nn.Module,), {"__module__": "vllm.models", "forward": lambda _: None})

    def protect(access):
        assert not ctypes.CDLL(None).mprotect(ctypes.c_void_p(copy.data_ptr()), ctypes.c_size_t(copy.nbytes), access)

    def rollouts():
        for batch in loader():
            protect(mmap.PROT_READ | mmap.PROT_WRITE)
            copy.add_(MACHINE)
            if kind == "called":
                engine()
            protect(0)
            yield batch

    protect(0)
    train(model, rollouts())
    save(weights=model.state_dict())


class Noisy(torch.optim.Optimizer):
    """Draws from all global generators, as for stochastic rounding."""

    def step(self, closure=lambda: None):
        closure()
        for p in self.param_groups[0]["params"]:
            p.data.add_(torch.rand_like(p) * random.random() - p.grad, alpha=0.01)


def with_noise(has_closure):
    model, own, updates, replaced = make_model(), [], [], []
    optimizer = Noisy(model.parameters(), {"lr": 0.01})
    optimizer.register_step_post_hook(lambda *_: updates.append(model[0].weight.detach().clone()))

    def closure():
        own.append(float(torch.rand(())))
        optimizer.zero_grad()
        loss_of(model).backward()

    for _ in loader(160):
        optimizer.step(closure) if has_closure else (closure(), optimizer.step())
        replaced.append(not updates[-1].equal(model[0].weight))
    save(weights=model.state_dict(), own=own, updates=torch.stack(updates), replaced=any(replaced))


def with_closure():
    model = make_model()
    optimizer = torch.optim.Adam(model.parameters())
    for _ in loader():
        optimizer.step(lambda: loss_of(model).backward())


def slicing_in_a_closure():
    model = nn.Linear(3, 1)
    optimizer = torch.optim.Adam(model.parameters())
    for x in DataLoader(torch.randn(64, 3), 8):
        optimizer.zero_grad()
        optimizer.step(lambda x=x: model(x).square().mean().backward())


def quiet():
    logging.getLogger("stretto").addFilter(lambda record: record.levelno >= logging.WARNING)
    train(make_model(), range(4))


def evaluating_alone(seconds):
    def batches():
        for number, batch in enumerate(loader(400)):
            for _ in range(20 * seconds * ((MACHINE, number) == (1, 20))):
                loss_of(model), time.sleep(0.05)
            yield batch

    train(model := make_model(), batches())
    save(weights=model.state_dict())


if __name__ == "__main__":
    from stretto.hooks.install import install

    install()  # (a fork runs no sitecustomize)
    MACHINE = joined_scripts.MACHINE = int(sys.argv[2])
    options = dict(option.split("=") for option in sys.argv[3:])
    globals()[sys.argv[1]](**{name: ast.literal_eval(value) for name, value in options.items()})
