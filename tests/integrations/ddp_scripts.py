"""Scripts for torchrun in several styles. They know nothing of Stretto: ``ddp_scripts.py FOLDER STYLE [OPTION...]``.

Each rank writes its final weights to ``FOLDER/RANK.pt``.
"""

import copy
import os
import signal
import sys
import time
from contextlib import nullcontext
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP

folder, style, *options = Path(sys.argv[1]), *sys.argv[2:]
dist.init_process_group("gloo", timeout=timedelta(seconds=8 if style == "stuck" else 100))
rank = dist.get_rank()
torch.manual_seed(1 + rank)  # (DDP gives all ranks the weights of rank 0)


def batch(step):
    x = torch.randn(8, 6, generator=torch.Generator().manual_seed(1000 * step + rank))
    return x, x[:, :2].sin()


def network(*middle):
    return nn.Sequential(nn.Linear(6, 16), *middle, nn.Tanh(), nn.Linear(16, 2))


def train(model, optimizer, steps):
    for step in steps:
        x, y = batch(step)
        optimizer.zero_grad()
        F.mse_loss(model(x), y).backward()
        optimizer.step()


def plain():
    """A loop over steps. Only rank 0 saves, after the last one."""
    model = DDP(network())
    if "compile" in options:
        model = torch.compile(model, backend="eager")
    train(model, torch.optim.AdamW(model.parameters(), 0.01), range(3 if rank == 1 and "early" in options else 10))
    if rank == 0:
        torch.save(model.module.state_dict(), folder / "saved.pt")
    return model.module


def manual():
    """Updates the weights without an optimizer."""
    model = DDP(network())
    for step in range(10):
        x, y = batch(step)
        model.zero_grad()
        F.mse_loss(model(x), y).backward()
        with torch.no_grad():
            for p in model.parameters():
                p.sub_(0.1 * p.grad)
    return save(model.module)


def always():
    """Saves after every step."""
    model = DDP(network())
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in range(7):
        train(model, optimizer, [step])
        if rank == 0:
            torch.save({"step": step, **model.module.state_dict()}, folder / "saved.pt")
    return model.module


def stuck():
    """The rank of the option stops for good."""
    model = DDP(network())
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    train(model, optimizer, range(2))
    if rank == int(options[0]):
        while "ends, because" not in (folder / f"{1 - rank}.log").read_text():
            time.sleep(0.1)
        sys.exit(1)
    train(model, optimizer, range(9))


def save(module):
    if rank == 0:
        torch.save(module.state_dict(), folder / "saved.pt")
    return module


def critic():
    """The generator trains in every fifth step, and makes a forward pass with gradients in each."""
    models = nn.ModuleList([DDP(network()), DDP(nn.Linear(2, 1))])
    generating, judging = (torch.optim.SGD(model.parameters(), 0.1) for model in models)
    for step in range(int(options[0])):
        models[1](models[0](batch(step)[0]).detach()).mean().backward()
        judging.step()
        if step % 5 == 0:
            models[1](models[0](batch(step)[0])).mean().backward()
            generating.step()
    return save(models)


def swaps():
    """Evaluates other weights, restores its own, and saves these."""
    model = DDP(network())
    train(model, torch.optim.SGD(model.parameters(), 0.1), range(6))
    own = [p.detach().clone() for p in model.parameters()]
    for p in model.parameters():
        p.data.mul_(0.5)
    model.eval()
    for p, x in zip(model.parameters(), own, strict=True):
        p.data.copy_(x)
    return save(model.module)


def teacher():
    """A frozen part of the model follows the trained part."""
    module = network()
    module[0].teacher = copy.deepcopy(module[2]).requires_grad_(False)
    model = DDP(module)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in range(6):
        train(model, optimizer, [step])
        module[0].teacher.weight.lerp_(module[2].weight.detach(), 0.1)
    return save(module)


def buffers():
    """Rank 0 saves while the others begin a forward pass that broadcasts buffers. With ``alone`` only rank 0 does."""
    module = network()
    module.register_buffer("mask", torch.ones(3))
    model = DDP(module)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    train(model, optimizer, range(6))
    if not options:
        save(model.module)
    if rank == 0 or not options:
        with torch.no_grad():
            model(batch(0)[0])
    train(model, optimizer, range(3))
    return save(model.module)


def groups():
    """The ranks of a machine wait for each other in a group of their own, also while rank 0 saves."""
    model, (group, _) = DDP(network()), dist.new_subgroups_by_enumeration([[0, 1], [2]])
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in range(6):
        train(model, optimizer, [step])
        dist.barrier(group)
    save(model.module)
    dist.barrier(group)
    return model.module


def inner():
    """Evaluates the model without what surrounds it for training, such as a loss. ``saved.pt``: what it evaluates."""
    module = network()
    model = DDP(nn.Sequential(module, nn.Tanh()))
    train(model, torch.optim.SGD(model.parameters(), 0.1), range(6))
    module.eval()
    if rank == 0:
        torch.save({name: p.detach().clone() for name, p in module.named_parameters()}, folder / "saved.pt")
    return module


def closure():
    """``plain``, with the forward and the backward pass inside of ``optimizer.step()``, as in Lightning."""
    model = DDP(network())
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    for x, y in map(batch, range(10)):
        optimizer.step(lambda: (optimizer.zero_grad(), F.mse_loss(model(x), y).backward()))  # noqa: B023
    return save(model.module)


def tokens():
    """Embeddings, of which one is tied to the output layer."""
    module = nn.Sequential(nn.Embedding(9, 4), nn.LayerNorm(4), nn.Linear(4, 9))
    module[2].weight = module[0].weight
    model = DDP(module)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    for _ in range(18):
        x = torch.randint(9, (8,))
        F.cross_entropy(model(x), x).backward()
        optimizer.step()
        optimizer.zero_grad()
    return module


def unwrapped():
    """Has no DDP. With an option it fails, as for a wrong argument."""
    if options:
        sys.exit(2)
    return network()


def habits():
    """Accumulation, clipping, batch norm, a moving average, a collective in each step, and evaluation on rank 0."""
    model = DDP(network(nn.BatchNorm1d(16), nn.Dropout(0.1)), gradient_as_bucket_view=True)
    optimizer, average = torch.optim.SGD(model.parameters(), 0.1, 0.9), copy.deepcopy(model)
    for step in range(20):
        for part in range(2):
            x, y = batch(2 * step + part)
            with nullcontext() if part else model.no_sync():
                loss = F.mse_loss(model(x), y)
                loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        optimizer.zero_grad(set_to_none=False)
        dist.all_reduce(loss.detach())
        for mean, x in zip(average.state_dict().values(), model.state_dict().values(), strict=True):
            mean.copy_(0.9 * mean + 0.1 * x)
    if rank == 0:
        model.eval()
        torch.save(model.module.state_dict(), folder / "saved.pt")
    dist.barrier()
    return model.module


class Branches(nn.Module):
    def __init__(self):
        super().__init__()
        self.even, self.odd, self.never = network(), network(), network()

    def forward(self, x):
        return (self.odd if 2 * rank >= dist.get_world_size() else self.even)(x)


def unused():
    """Each half of the ranks trains another branch."""
    model = DDP(Branches(), find_unused_parameters=True)
    train(model, torch.optim.AdamW(model.parameters(), 0.01), range(5))
    return model.module


def scaled():
    """A GradScaler, whose gradients overflow on the last rank in one step."""
    model, scaler = DDP(network()), torch.amp.GradScaler("cpu")
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in range(10):
        x, y = batch(step)
        overflows = step == 3 and rank == dist.get_world_size() - 1
        scaler.scale(F.mse_loss(model(x), y) * (1e38 if overflows else 1.0)).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        dist.barrier()
    return model.module


def gan():
    """Two models and two optimizers, in the order of DCGAN."""
    generator, critic = DDP(network()), DDP(nn.Sequential(nn.Linear(2, 8), nn.Tanh(), nn.Linear(8, 1)))
    generating, judging = (torch.optim.Adam(model.parameters(), 0.01) for model in (generator, critic))
    for step in range(6):
        noise, real = batch(step)
        judging.zero_grad()
        F.softplus(-critic(real)).mean().backward()
        fake = generator(noise)
        F.softplus(critic(fake.detach())).mean().backward()
        judging.step()
        generating.zero_grad()
        F.softplus(-critic(fake)).mean().backward()
        generating.step()
    return nn.ModuleList([generator.module, critic.module])


def phases():
    """First the last layer trains, and then the whole model, in a new wrapper. Rank 0 may keep the old one."""
    module, kept = network(), []
    for trains_all in False, True:
        module[0].requires_grad_(trains_all)
        model = DDP(module)
        if rank == 0 and "keep" in options:
            kept.append(model)
        train(model, torch.optim.SGD(model.parameters(), 0.1), range(5))
    return module


def resumes():
    """Saves after step 12, and resumes from there. With ``kill=RANK:STEP`` that rank dies once."""
    model, path, first = DDP(network()), folder / "saved.pt", 0
    if path.exists():
        model.module.load_state_dict(torch.load(path))
        first = 12
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in range(first, 22):
        train(model, optimizer, [step])
        if step == 11:
            if rank == 0:
                torch.save(model.module.state_dict(), path)
            dist.barrier()
        if f"kill={rank}:{step}" in options and not first:
            os.kill(os.getpid(), signal.SIGKILL)
    return model.module


def refused():
    """Uses what the option names."""
    if options == ["fsdp"]:
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.fsdp import fully_shard

        model = fully_shard(network(), mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    else:
        model = DDP(network())
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    if options == ["hook"]:
        from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

        model.register_comm_hook(None, fp16_compress_hook)
    if options == ["zero"]:
        from torch.distributed.optim import ZeroRedundancyOptimizer

        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1)
    if options == ["accumulation"]:
        optimizer.zero_grad = lambda: None
    if options == ["weights"] and rank == 0:
        model.module.load_state_dict(network().state_dict())
    with model.join() if options == ["join"] else nullcontext():
        train(model, optimizer, range(5))
    return model


def explicit():
    """The one import."""
    from stretto.integrations.ddp import DistributedDataParallel

    model = DistributedDataParallel(network(), strategy=options[0])
    train(model, torch.optim.AdamW(model.parameters(), 0.01), range(10))
    return model.module


result = globals()[style]()
dist.destroy_process_group()
torch.save(result.state_dict(), folder / f"{rank}.pt")
