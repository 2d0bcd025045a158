"""In messages a step is what ``agent.steps`` counts. A number of batches is called that."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path

import pytest
import torch
from torch import nn

import stretto


def train(place, strategy, accumulation, *, scale=1.0):
    """Train eight more batches. The gradients of the last one are multiplied by ``scale``."""
    model = nn.Linear(1, 1)
    with stretto.join(environ={"STRETTO_CHECKPOINT": str(place)}) as agent:
        _, optimizer = agent.prepare(
            model, torch.optim.SGD(model.parameters(), 0.1), strategy=strategy, nonfinite="skip"
        )
        for number, x in enumerate(agent.shard(torch.ones(20, 1)), start=1):
            with agent.accumulate() if number % accumulation else nullcontext():
                (model(x).sum() * (scale if number == 8 else 1)).backward()
            if not number % accumulation:
                optimizer.step()
                optimizer.zero_grad()
            if number == 8:
                break
    return agent.steps


@pytest.mark.parametrize(
    ("accumulation", "bad", "place"), [(1, "step 8", "step 8"), (2, "batch 8", "step 4 (batch 8)")]
)
def test_messages_under_diloco_name_what_they_count(
    accumulation: int, bad: str, place: str, tmp_path: Path, capsys
) -> None:
    assert train(tmp_path, "diloco(4)", accumulation, scale=torch.nan) == 8 // accumulation
    assert f"agent 0, {bad}: " in capsys.readouterr().err
    train(tmp_path, "diloco(4)", accumulation)
    assert f"resumes at {place}, in epoch 1" in capsys.readouterr().err
