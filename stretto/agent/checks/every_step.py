"""Calls functions before each step of any optimizer, also of one that was not given to ``prepare()``."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any
from weakref import ref

from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

_callbacks: list[tuple[ref[Any], Callable[[Any, Optimizer], None]]] = []


def call_before_every_step(owner: Any, callback: Callable[[Any, Optimizer], None]) -> None:
    """Call ``callback(owner, optimizer)`` before each step of any optimizer, as long as ``owner`` exists."""
    _callbacks.append((ref(owner), callback))
    _register_hook()


def stop_calling(*owners: Any) -> None:
    """Forget the callbacks of these owners."""
    _callbacks[:] = [(owner, callback) for owner, callback in _callbacks if owner() not in owners]


@cache
def _register_hook() -> None:
    """Register one global hook and never remove it.

    If it were removed when the owner is garbage-collected, that could happen in the middle of a step.
    """
    register_optimizer_step_pre_hook(_before_step)


def _before_step(optimizer: Optimizer, *_: Any) -> None:
    """The global hook: call the callbacks whose owners still exist."""
    _callbacks[:] = [(owner, callback) for owner, callback in _callbacks if owner() is not None]
    for owner, callback in tuple(_callbacks):
        owner_object = owner()
        if owner_object is not None:
            callback(owner_object, optimizer)
