"""Agents that train without ``prepare()`` get a warning, which names the class of a framework's integration."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import nn

from stretto.agent import implicit
from stretto.agent.checks.unprepared_training import UnpreparedTraining
from stretto.agent.implicit import unsharded_loader_warning

LOOP = "def train(step):\n    return step()"


def watch(position, prepared):
    return UnpreparedTraining(position, prepared, implicit)


def make_steps(count: int = 2) -> None:
    p = nn.Parameter(torch.ones(1))
    for _ in range(count):
        torch.optim.SGD([p]).step()


def test_the_first_agent_warns_once_if_nothing_was_prepared(capsys: pytest.CaptureFixture[str]) -> None:
    quiet = [watch(Mock(rank=0, size=2), [nn.Linear(1, 1)]), watch(Mock(rank=1, size=2), [])]
    alone = watch(Mock(rank=0, size=1), [])
    make_steps()
    assert quiet and alone and capsys.readouterr().err == ""
    check = watch(Mock(rank=0, size=2), [])
    make_steps()
    (line,) = capsys.readouterr().err.splitlines()
    assert check and "each of 2 agents trains a model of its own" in line and "agent.prepare(model, opt" in line


def test_the_warnings_name_what_replaces_the_loop_of_a_framework(capsys: pytest.CaptureFixture[str]) -> None:
    framework: dict[str, Any] = {"__name__": "transformers.trainer"}
    exec(LOOP, framework)
    check = watch(Mock(rank=0, size=2), [])
    framework["train"](make_steps)
    for text in capsys.readouterr().err, framework["train"](lambda: unsharded_loader_warning(2)):
        assert check and "from stretto.integrations.transformers import Trainer" in text
