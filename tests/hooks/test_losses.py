"""The mean loss of a rank's steps."""

import math

import pytest
import torch

from stretto.hooks.script.gradients.losses import StepLosses


def train(losses, *values, fraction=1.0, micro_batches=1.0, call=None):
    for value in values:
        losses.add(torch.tensor([value], dtype=torch.bfloat16), fraction, call)
    losses.end_step(micro_batches)


def test_the_loss_stays_when_a_machine_takes_over_micro_batches():
    losses = StepLosses()
    train(losses, 0.5, micro_batches=0.25)
    assert losses.take() == (2, 0.25)
    train(losses, 0.5, 0.5, micro_batches=0.5)
    assert losses.take() == (2, 0.5)


def test_work_that_does_not_count_has_no_loss():
    losses = StepLosses()
    train(losses, math.nan, micro_batches=0.0)
    train(losses, math.nan, fraction=0.0)
    assert losses.take() == (None, 0)


def test_a_repeated_closure_counts_once():
    train(losses := StepLosses(), 3.0, 2.0, 1.0, call=7)
    assert losses.take() == (3, 1)


def test_steps_read_nothing_from_the_device_and_add_up_in_float32(monkeypatch):
    losses = StepLosses()
    with monkeypatch.context() as patch:
        for name in ("item", "__float__", "__bool__", "cpu"):
            patch.setattr(torch.Tensor, name, pytest.fail)
        for _ in range(600):
            train(losses, 1.0)
    assert losses.take() == (1, 600)
