"""Runs that commits 33b5c93, 3efc9f3, 2de499d and b446da3 saved (format 1) continue as they did then, to the bit."""

from __future__ import annotations

import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from support.processes import agents
from torch import nn
from torch.utils.data import TensorDataset

from stretto.agent import Agent
from stretto.cli import _options
from stretto.workloads.train import TrainingStats

SAVED = Path(__file__).parent / "format1"
"""Checkpoints after about 2 of 4 epochs. Each has another kind of state beside the model."""
CONTINUED = {
    "allreduce": ("allreduce(codec=feedback(topk(0.5)+int8))", "7c388149b4b8c80dbd995a0dc07313f9"),
    "delayed": ("delayed", "4c5aa3eb68d70c2d217321bb1542c30c"),
    "adaptive": ("diloco(4, outer=adaptive, codec=int4)", "df6b622e6c68994b5fa3c234df68db0a"),
    "isotropic": ("diloco(4, outer=isotropic, codec=int4)", "6aec98a624d7743aa67345941e1ec0ac"),
    "diloco": ("diloco(4, codec=int4)", "f7663ab09b7916ff51d6c576581e0520"),
    "bsp": ("bsp", "69396dca6af39b84ce9a0c8c2ec30101"),
    "gossip": ("gossip_sgd", "57db50fafb1241f0d473f5e2f41fa184"),
    "streaming": ("streaming_diloco(4, 2, 1, codec=int4)", "85c5b3dfd6dd57e3e81af3fb40801474"),
}
"""For each strategy, the checksum of the weights with which :func:`resume` ends in the commit that saved it."""


def resume(agent: Agent, place: str, strategy: str) -> list[str]:
    """Train for the other 2 epochs.

    The gradients are exact, and the learning rate is a power of two, so all processors compute the same bits.
    """
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    model, optimizer = agent.prepare(model, optimizer, strategy=strategy)
    loader = agent.shard(TensorDataset(torch.arange(64.0)), batch_size=4, epochs=4, seed=5)
    agent.checkpoint(place, every=1000)
    optimizer.param_groups[0]["lr"] = 2.0**-4
    for (numbers,) in loader:
        weighted = sum((p * torch.arange(p.numel()).view_as(p)).sum() for p in model.parameters())
        ((numbers.mean() - 32) / 4096 * weighted).backward()
        optimizer.step()
        optimizer.zero_grad()
    agent.synchronize()
    return [agent.digest(), loader.proof()]


@pytest.mark.network
@pytest.mark.parametrize("name", CONTINUED)
def test_an_old_checkpoint_continues_as_it_did(name: str, tmp_path: Path) -> None:
    strategy, checksum = CONTINUED[name]
    shutil.copytree(SAVED / name, tmp_path, dirs_exist_ok=True)
    for digest, proof in agents(2, resume, str(tmp_path), strategy, link="shm"):
        assert digest == checksum
        assert proof.startswith("64 samples, each exactly once in each of 4 epochs")


@pytest.mark.network
def test_an_old_checkpoint_of_agents_that_are_not_in_step_continues(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """The order of their pushes is random, so the weights are not compared with those of that time."""
    shutil.copytree(SAVED / "asp", tmp_path, dirs_exist_ok=True)
    first, second = agents(2, resume, str(tmp_path), "asp", link="shm")
    assert first == second and first[1].startswith("64 samples, each exactly once in each of 4 epochs")
    assert "resumes at step 32, in epoch 3 of 4" in capfd.readouterr().err


def test_ready_made_trainings_need_nothing_that_an_old_checkpoint_lacks() -> None:
    """Names that begin with an underscore may be missing."""
    state = TrainingStats(Mock(), 1, Mock(), Mock()).state_dict()
    assert {name for name in state if not name.startswith("_")} == {"seconds"}


def test_a_ready_made_training_continues_with_the_settings_with_which_it_was_saved(tmp_path: Path) -> None:
    """The recommender had smaller batches."""
    (tmp_path / "ratings.csv").write_text("".join(f"{i % 7},{i % 9},{i % 5}\n" for i in range(40)))
    options = {"strategy": "allreduce", "model": None, "link": "auto", "batch_size": None, "data": str(tmp_path)}
    limits = {"seed": 0, "epochs": None, "seconds": None, "target": None}
    resumed, new = (
        _options.build_job("recommender", 4, checkpoint=str(place), **options, **limits)
        for place in (SAVED / "allreduce", tmp_path / "new")
    )
    assert (resumed.batch_size, resumed.settings["lr"]) == (128, 0.1)
    assert new.batch_size > 128 and not new.settings
