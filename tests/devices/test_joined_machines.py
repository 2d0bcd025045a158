"""``stretto join`` with DDP and FSDP2 on the device. This file is also the script that the ranks run."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from support.device_memory import assert_within_budget, make_wide_layers, watch_memory
from support.devices import DEVICE, IS_REAL, PYTHONPATH, standin_only
from torch import nn

STEPS, INTERVAL = 8, 4


def make_model_and_data():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 7), nn.Tanh(), make_wide_layers(7, ranks=2), nn.Linear(7, 3))
    return model, torch.randn(STEPS, 2, 2, 2, 5)


def start_rank():
    if not IS_REAL:
        from support import standin_collectives

        standin_collectives.install()
    rank = int(os.environ["RANK"])
    torch.accelerator.set_device_index(rank)
    dist.init_process_group(None if IS_REAL else "cpu:gloo,standin:gloo")
    return rank


def train(kind, machine):
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp import fully_shard

    rank = start_rank()
    model, data = make_model_and_data()
    model.to(DEVICE)
    if kind == "fsdp":
        model = fully_shard(model, mesh=DeviceMesh.from_group(dist.group.WORLD, DEVICE))
    else:
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, eps=1e-4)
    watch_memory(model, str(machine))
    for batch in data:
        model(batch[int(machine == 1), rank].to(DEVICE)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    torch.save([(p.to_local() if kind == "fsdp" else p).cpu() for p in model.parameters()], f"{machine}-{rank}.pt")
    dist.destroy_process_group()


def train_reference():
    (first, data), (second, _) = make_model_and_data(), make_model_and_data()
    optimizers = [torch.optim.AdamW(model.parameters(), 0.01, eps=1e-4) for model in (first, second)]
    for step, batch in enumerate(data, 1):
        for model, optimizer, x in zip((first, second), optimizers, batch, strict=True):
            model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        for p, q in zip(first.parameters(), second.parameters(), strict=True) if step % INTERVAL == 0 else ():
            q.data.copy_(p.data.lerp_(q.data, 0.5))
    torch.save(list(first.parameters()), "reference.pt")


@pytest.mark.proof
@pytest.mark.skipif(IS_REAL and torch.accelerator.device_count() < 4, reason="it needs four GPUs")
@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
def test_machines_with_two_devices_each_train_what_local_sgd_trains_in_one_process(tmp_path, kind):
    environ = os.environ | {"PYTHONPATH": PYTHONPATH, "GLOO_SOCKET_IFNAME": "lo"}
    join = ["-m", "stretto", "join", "--local=2", f"--strategy=local_sgd({INTERVAL})", "--", sys.executable]
    ranks = ["-m", "torch.distributed.run", "--nproc-per-node=2", __file__, kind, "{machine}"]
    for arguments in (
        [*join, *ranks],
        [*ranks[:2], "--standalone", "--local-addr=127.0.0.1", *ranks[2:-1], "alone"],
        [__file__],
    ):
        subprocess.run([sys.executable, *arguments], cwd=tmp_path, env=environ, check=True)
    for machine in (0, 1):
        first, second = (torch.load(tmp_path / f"{machine}-{rank}.pt") for rank in (0, 1))
        whole = [torch.cat(pair) for pair in zip(first, second, strict=True)] if kind == "fsdp" else second
        torch.testing.assert_close(whole, torch.load(tmp_path / "reference.pt"), rtol=0, atol=1e-4)
    assert_within_budget(tmp_path, processes=4)


def train_overlapped(kind, machine):
    """Each machine adds 1 to its own column in each step, so the mean tells whether a step was lost."""
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp import fully_shard

    rank = start_rank()
    model = nn.Sequential(*(nn.Linear(2, 4, bias=False) for _ in range(8)))
    model.forward = lambda x: sum(layer(x).sum() for layer in model)
    for p in model.parameters():
        nn.init.zeros_(p)
    wrapped = model.to(DEVICE, torch.bfloat16 if kind == "masters" else torch.float32)
    if kind == "fsdp":
        fully_shard(model, mesh=DeviceMesh.from_group(dist.group.WORLD, DEVICE))
    elif kind == "ddp":
        wrapped = nn.parallel.DistributedDataParallel(model)
    optimizer = (WithMasters if kind == "masters" else torch.optim.SGD)(model.parameters(), 1.0)
    for _ in range(60):
        wrapped(-torch.eye(2)[machine].to(DEVICE, model[0].weight.dtype)).backward()
        optimizer.step()
        optimizer.zero_grad()
    weights = [p.to_local() if kind == "fsdp" else p for p in model.parameters()]
    weights += [state["master"] for state in optimizer.state.values() if "master" in state]
    torch.save(torch.cat([x.detach().cpu().float() for x in weights]), f"{machine}-{rank}.pt")
    dist.destroy_process_group()


class WithMasters(torch.optim.Optimizer):
    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self):
        for p in self.param_groups[0]["params"]:
            p.copy_(self.state[p].setdefault("master", p.float()).sub_(p.grad.float()))


OVERLAPPED_PLAIN_MEAN = """
import sys
if "stretto.joined.machine" in sys.orig_argv:
    from stretto.joined.machine import model
    from stretto.joined.protocol.sync import cadence
    model.default_strategy = lambda *_, **__: "streaming_diloco(16, 8, 0, outer_lr=1, outer_momentum=0)"
    cadence.choose = lambda *_, **__: cadence.Cadence(16, 8)
"""


@pytest.mark.proof
@pytest.mark.skipif(IS_REAL and torch.accelerator.device_count() < 4, reason="it needs four GPUs")
@pytest.mark.parametrize("kind", ["ddp", "fsdp", "masters"])
def test_overlapped_rounds_end_with_one_model_that_has_all_steps(tmp_path, kind):
    (tmp_path / "sitecustomize.py").write_text(OVERLAPPED_PLAIN_MEAN)
    paths = os.pathsep.join(map(str, [tmp_path, *Path(__file__).parents[1:3]]))
    join = [sys.executable, "-m", "stretto", "join", "--local=2", "--steps=60", "--", sys.executable]
    ranks = ["-m", "torch.distributed.run", "--nproc-per-node=2", __file__, kind, "{machine}", "overlapped"]
    environ = os.environ | {"PYTHONPATH": paths, "GLOO_SOCKET_IFNAME": "lo"}
    subprocess.run([*join, *ranks], cwd=tmp_path, env=environ, check=True)
    assert [torch.load(path).unique().tolist() for path in tmp_path.glob("?-?.pt")] == [[30.0]] * 4


WIDE_SCRIPT = """
import sys, torch
torch.manual_seed(0)
model = torch.nn.Linear(512, 256)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for x in torch.randn(8, 2, 4, 512):
    model(x[int(sys.argv[1])]).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
torch.save(model.state_dict(), f"{sys.argv[2]}-{sys.argv[1]}.pt")
"""
WITH_STANDIN = """
import sys
if "stretto.joined.machine" in sys.orig_argv:
    import support.standin
    from stretto.agent.prepare import synchronizers
    from stretto.training.local import device_arithmetic as module
    synchronizers.MIN_ROUND_BYTES = module.MIN_NUMEL = sys.modules[module.EncodedShards.__module__].MIN_NUMEL = 1024
    encode = module.DeviceArithmetic.encode
    module.DeviceArithmetic.encode = lambda self, x, y: open(str(x.device), "w").close() or encode(self, x, y)
"""


@pytest.mark.proof
@standin_only
def test_the_machine_process_computes_exchanges_on_the_gpu_that_it_is_given(tmp_path):
    (tmp_path / "train.py").write_text(WIDE_SCRIPT)
    (tmp_path / "sitecustomize.py").write_text(WITH_STANDIN)
    tests = Path(__file__).parents[1]
    environ = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, [tmp_path, tests, tests.parent]))}

    def join(name, *options):
        command = [sys.executable, "-m", "stretto", "join", "--local=2", *options]
        command += ["--strategy=diloco(2, outer=isotropic, codec=int4)", "--", sys.executable, "train.py", "{machine}"]
        return subprocess.run([*command, name], cwd=tmp_path, env=environ, capture_output=True, text=True, check=False)

    for done in join("cpu"), join("gpu", "--exchange-gpu=2"):
        assert done.returncode == 0, done.stderr
    assert [path.name for path in tmp_path.glob("standin:*")] == ["standin:2"]
    torch.testing.assert_close(torch.load(tmp_path / "gpu-0.pt"), torch.load(tmp_path / "cpu-1.pt"), rtol=0, atol=0)
    refused = join("none", "--exchange-gpu=4")
    assert refused.returncode and "sees 4 GPUs on this machine" in refused.stderr


if __name__ == "__main__":
    if sys.argv[2:] == ["alone"]:
        train(*sys.argv[1:])
    elif sys.argv[1:]:
        (train_overlapped if sys.argv[3:] else train)(sys.argv[1], int(sys.argv[2]))
    else:
        train_reference()
