"""Slow imports that most processes do not need."""

from __future__ import annotations

import subprocess
import sys

import pytest

WITHOUT_PYTORCH = ("torch", "numpy", "rich", "cryptography", "fsspec")
FOR_COMPILED_AND_SPLIT_MODELS = (
    "torch._dynamo",
    "torch._inductor",
    "torch.distributed.checkpoint",
    "torch.distributed.elastic",
    "torch.distributed.pipelining",
    "torch.onnx",
)
FOR_OPTIONAL_PARTS = (
    "cryptography",
    "fsspec",
    "grpc",
    "kazoo",
    "mpi4py",
    "ray",
    "rich",
    "sklearn",
    "stretto.streams",
    "stretto.experiments",
    "stretto.lab",
    "stretto.workloads",
    "stretto.parallel",
    "stretto.simulation",
    "sympy",
    "torch.distributed.tensor",
)
FOR_AGENTS = ("stretto.agent.agent", "stretto.autotune")
"""What a parameter server does not need either."""

SCRIPT = f"""
import sys

def check(when, unwanted):
    for name in unwanted:
        if name in sys.modules:
            print(when, "imports", name)

import stretto
check("import stretto", {WITHOUT_PYTORCH})

import torch
from stretto.parameter_server import server_process
from stretto.parameter_server import OptimizerSpec, ServedBucket, plan_partitions
from stretto.parameter_server.optimizers import DENSE_OPTIMIZERS

stretto.parse("asp", "strategy")
(partition,) = plan_partitions([ServedBucket("float32", ((8, 0),))])
for name in DENSE_OPTIMIZERS:
    optimizer = OptimizerSpec(name, {{}}, ("lr",), 1).create(partition, torch.zeros(8))
    optimizer.step(torch.ones(8), torch.ones(1, dtype=torch.float64), 1.0)
check("a parameter server", {(*FOR_COMPILED_AND_SPLIT_MODELS, *FOR_OPTIONAL_PARTS, *FOR_AGENTS)})

agent = stretto.join()
model = agent.prepare(torch.nn.Linear(1, 1))
model(torch.ones(1, 1)).sum().backward()
check("an agent", {(*FOR_COMPILED_AND_SPLIT_MODELS, *FOR_OPTIONAL_PARTS)})  # (an optimizer imports the compiler)
"""


@pytest.mark.slow
def test_each_process_imports_only_what_it_uses() -> None:
    found = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, check=False)
    assert (found.returncode, found.stdout, found.stderr) == (0, "", "")


DILOCO = """
import sys, torch, stretto

agent = stretto.join()
model = torch.nn.Linear(1, 1)
model, optimizer = agent.prepare(model, torch.optim.SGD(model.parameters(), 0.1), strategy="diloco(2, codec=int4)")
for (x,) in agent.shard((torch.ones(8, 1),), batch_size=2):
    model(x).sum().backward()
    optimizer.step()
agent.leave()
print(*sorted(name for name in sys.modules if name.startswith("stretto.")))
"""
FEATURES = ("parameter_server", "autotune", "transport.simulated", "streams", "parallel")


@pytest.mark.slow
def test_diloco_imports_no_feature() -> None:
    found = subprocess.run([sys.executable, "-c", DILOCO], capture_output=True, text=True, check=True).stdout.split()
    assert "stretto.training.local.synchronizer" in found
    assert [name for name in found if name.removeprefix("stretto.").startswith(FEATURES)] == []
