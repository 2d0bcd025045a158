"""DDP scripts with a device for each rank: ``ddp_on_devices.py FOLDER STYLE``. Each rank saves what it has found."""

import os
import sys
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from support.devices import DEVICE, IS_REAL
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP

from stretto.integrations.ddp import broadcasts

if not IS_REAL:
    from support import standin, standin_collectives

    standin_collectives.install()
folder, style, rank = Path(sys.argv[1]), sys.argv[2], int(os.environ["RANK"])
torch.accelerator.set_device_index(rank)
dist.init_process_group(None if IS_REAL else "cpu:gloo,standin:gloo", timeout=timedelta(seconds=100))
torch.manual_seed(0)


class Summed(torch.autograd.Function):
    """The calls of SyncBatchNorm."""

    @staticmethod
    def forward(ctx, x):
        dist.all_reduce(x := x.clone())
        return x

    @staticmethod
    def backward(ctx, gradient):
        dist.all_reduce(gradient := gradient.clone())
        return gradient


def train(model, optimizer, steps, after=lambda y: y):
    for step in range(steps):
        x = torch.randn(2, 256, generator=torch.Generator().manual_seed(10 * step + rank))
        after(model(x.to(DEVICE))).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


def collective():
    model = DDP(nn.Linear(256, 4).to(DEVICE))
    train(model, torch.optim.SGD(model.parameters(), 0.01), 3, Summed.apply)
    return model.module.state_dict()


def frozen_base():
    """Only the last layer differs between ranks at first."""
    broadcasts.PIECE_BYTES, sent, send = 4096, [], dist._broadcast_coalesced
    dist._broadcast_coalesced = lambda group, piece, *rest: (sent.append(piece), send(group, piece, *rest))
    net = nn.Sequential(nn.Linear(256, 256).requires_grad_(False), nn.Linear(256, 16))
    net[1].weight.detach().add_(rank)
    DDP(net.to(DEVICE))
    return {"pieces": [sum(x.nbytes for x in piece) for piece in sent], "weights": net.state_dict()}


def evaluation():
    """The frozen layer has 96 MiB."""
    net = nn.Sequential(nn.Linear(256, 4))
    net.base = nn.Parameter(torch.zeros(3 << 13, 1 << 11, dtype=torch.bfloat16), requires_grad=False)
    model = DDP(net.to(DEVICE))
    train(model, torch.optim.SGD(net[0].parameters(), 0.01), 1)
    with standin.count() as counts:
        model.eval()
        model.state_dict()
    return {"peak": counts.peak}


def local_step():
    """DDP has one bucket. Its hook divides each bucket with a kernel of its own."""
    model = DDP(nn.Sequential(nn.Linear(256, 8), *(nn.Linear(8, 8) for _ in range(8))).to(DEVICE))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    train(model, optimizer, 3)
    with standin.count() as counts:
        train(model, optimizer, 1)
    return {"kernels": counts.calls["kernel"], "waits": counts.calls["wait"]}


def common_optimizers():
    """``auto`` returns to gradients, and all ranks get the optimizer of rank 0."""
    broadcasts.PIECE_BYTES = 1 << 16
    model = DDP(nn.Sequential(*(nn.Linear(256, 256) for _ in range(8))).to(DEVICE))
    optimizer = torch.optim.Adam(model.parameters(), foreach=False)
    train(model, optimizer, 1)
    with standin.count() as counts:
        train(model, optimizer, 9)
    return {"peak": counts.peak / sum(p.nbytes for p in model.parameters()), "state": optimizer.state_dict()["state"]}


def large_matrix():
    """Half of it is enough for a device to compute its outer step."""
    model = DDP(nn.Linear(256, 1024).to(DEVICE))
    train(model, torch.optim.SGD(model.parameters(), 0.01), 4)
    return model.module.state_dict()


def captured():
    model = DDP(nn.Linear(256, 4).to(DEVICE))
    torch.standin.is_current_stream_capturing = lambda: True
    train(model, torch.optim.SGD(model.parameters(), 0.01), 1)


found = globals()[style]()
dist.destroy_process_group()
torch.save(torch.utils._pytree.tree_map_only(torch.Tensor, torch.Tensor.cpu, found), folder / f"{rank}.pt")
