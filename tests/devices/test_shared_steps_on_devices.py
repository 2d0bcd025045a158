"""Shared steps with several ranks in each machine. This file is also the script that the ranks run."""

import os
import subprocess
import sys
from contextlib import nullcontext

import pytest
import torch
import torch.distributed as dist
from support.device_memory import assert_within_budget, make_wide_layers, watch_memory
from support.devices import DEVICE, IS_REAL, PYTHONPATH
from test_joined_machines import start_rank
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler


def train(kind, machine):
    """With AMP, one sample overflows, so the machines that lack it must skip its step too."""
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp import fully_shard

    rank = start_rank()
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(250, 35), nn.Tanh(), make_wide_layers(35, ranks=2), nn.Linear(35, 3)).to(DEVICE)
    x = torch.randn(400, 250)
    targets = torch.zeros(400, 3)
    targets[7] = 1e38 if kind == "amp" else 0
    if kind == "fsdp":
        model = fully_shard(model, mesh=DeviceMesh.from_group(dist.group.WORLD, DEVICE))
    else:
        model = nn.parallel.DistributedDataParallel(model)
    watch_memory(model, machine)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, eps=1e-4)
    scaler = torch.amp.GradScaler(DEVICE, 256.0, enabled=kind == "amp")
    for number, index in enumerate(DataLoader(range(len(x)), 5, sampler=DistributedSampler(x)), 1):
        with model.no_sync() if kind != "fsdp" and number % 2 else nullcontext():
            with torch.autocast(DEVICE, torch.float16, enabled=kind == "amp"):
                loss = (model(x[index].to(DEVICE)).float() - targets[index].to(DEVICE)).square().mean()
            scaler.scale(loss).backward()
        if number % 2 == 0:
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
    weights = [(p.to_local() if kind == "fsdp" else p).cpu() for p in model.parameters()]
    torch.save([weights, scaler.get_scale()], f"{machine}-{rank}.pt")
    dist.destroy_process_group()


def run(folder, kind, *options, stretto=("-m", "stretto")):
    environ = os.environ | {"PYTHONPATH": PYTHONPATH, "GLOO_SOCKET_IFNAME": "lo"}
    join = [*stretto, "join", "--local=2", "--all-output", *options, "--", sys.executable] if options else []
    ranks = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2", __file__]
    words = [sys.executable, *join, *ranks, kind, "{machine}" if options else "alone"]
    done = subprocess.run(words, cwd=folder, env=environ, stderr=subprocess.PIPE, text=True, check=False)
    assert done.returncode == 0 and "will not be" not in done.stderr, done.stderr
    if options:
        assert_within_budget(folder, processes=4)
    (folder / "said").write_text(done.stderr)
    return [[torch.load(folder / f"{m}-{rank}.pt") for rank in (0, 1)] for m in ((0, 1) if options else ["alone"])]


pytestmark = [
    pytest.mark.proof,
    pytest.mark.skipif(IS_REAL and torch.accelerator.device_count() < 4, reason="it needs four GPUs"),
]


@pytest.mark.parametrize("kind", ["ddp", "fsdp", "amp"])
def test_summed_gradients_train_the_model_of_one_machine(tmp_path, kind):
    [alone] = run(tmp_path, kind)
    assert alone[0][1] == (128 if kind == "amp" else 1)
    joined = run(tmp_path, kind, "--strategy=allreduce")
    torch.testing.assert_close(joined, [alone, alone], rtol=0, atol=1e-3 if kind == "amp" else 1e-5)


@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
def test_local_steps_end_with_one_model(tmp_path, kind):
    run(tmp_path, kind)
    torch.testing.assert_close(*run(tmp_path, kind, "--divide=steps", "--strategy=diloco(8)"), rtol=0, atol=0)


@pytest.mark.parametrize("kind", ["ddp", "fsdp", "amp"])
def test_rounded_gradients_give_all_machines_one_model_and_keep_the_overflow(tmp_path, kind):
    [alone] = run(tmp_path, kind)
    first, second = run(tmp_path, kind, "--strategy=allreduce(codec=scaled_int8)")
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    torch.testing.assert_close(first, alone, rtol=0, atol=0.03)
    assert "quantized to 8 bits in 20 of the steps" in (tmp_path / "said").read_text()


@pytest.mark.parametrize("kind", ["fsdp", "amp"])
def test_after_local_steps_the_machines_all_reduce_one_model_again(tmp_path, kind):
    run(tmp_path, kind)
    torch.testing.assert_close(
        *run(tmp_path, kind, "--divide=steps", stretto=("-m", "support.changing_link")), rtol=0, atol=0
    )
    assert "of the steps were local steps" in (tmp_path / "said").read_text()


if __name__ == "__main__":
    train(*sys.argv[1:])
