"""Finds optimizers that a script creates after ``prepare()`` to replace an earlier one.

Scripts that unfreeze layers often do that: ``optimizer = Adam(model.parameters())``. The new optimizer takes the place
of the one given to ``prepare()``: it gets the same hooks, and its state is saved in checkpoints.
"""

from __future__ import annotations

from collections.abc import Sequence
from weakref import WeakKeyDictionary

from torch.optim import Optimizer

from stretto.agent.checks.every_step import call_before_every_step
from stretto.core.torch_internals import is_in_backward
from stretto.errors import UsageError
from stretto.training.guesses import Guesses
from stretto.training.peers import Peers
from stretto.training.prepared_models import PreparedModels
from stretto.training.state import TrainingState


def parameter_ids(optimizer: Optimizer) -> set[int]:
    """Return the ``id`` of each parameter of the optimizer."""
    return {id(p) for group in optimizer.param_groups for p in group["params"]}


class OptimizerCheck:
    """Checks each optimizer that makes a step. If it is new, it may take the place of one that was prepared."""

    def __init__(self, state: TrainingState, peers: Peers, guesses: Guesses) -> None:
        self._prepared, self._peers, self._guesses = state.prepared, peers, guesses
        self._known = WeakKeyDictionary[Optimizer, set[int]]()
        """The ``id`` s of the parameters of each optimizer, when it was checked last."""

    def add(self, optimizers: Sequence[Optimizer]) -> None:
        """These optimizers were given to ``prepare()``."""
        if not self._known:
            call_before_every_step(self, OptimizerCheck._before_step)
        self._known.update({optimizer: parameter_ids(optimizer) for optimizer in optimizers})

    def _before_step(self, optimizer: Optimizer) -> None:
        """Check an optimizer that is about to make a step.

        Raises:
            UsageError: it has parameters that are in no prepared model; or it replaces an optimizer whose steps are
                made by parameter servers; or it makes the step in a hook of ``backward()``.
        """
        self._check_after_backward(optimizer)
        known_ids = self._known.get(optimizer)
        if known_ids is not None and sum([len(group["params"]) for group in optimizer.param_groups]) == len(known_ids):
            return
        self._known[optimizer] = stepped_ids = parameter_ids(optimizer)
        prepared_ids = {key for prepared in self._prepared for key in _whole_ids(prepared)}
        if stepped_ids.isdisjoint(prepared_ids):
            return  # (it belongs to models that were not prepared)
        if known_ids is None or known_ids.isdisjoint(prepared_ids):
            self._replace(optimizer, stepped_ids)
        elif stepped_ids - known_ids - prepared_ids:
            raise UsageError(
                f"this {type(optimizer).__name__} was given parameters that are in no prepared model, so their "
                "gradients differ between agents: attach their module to the model (model.head = head), or give it "
                "to prepare(), too"
            )

    def _check_after_backward(self, optimizer: Optimizer) -> None:
        if not is_in_backward() or self._peers.is_alone:
            return
        if any(not parameter_ids(optimizer).isdisjoint(_whole_ids(prepared)) for prepared in self._prepared):
            raise UsageError(
                f"this {type(optimizer).__name__} steps inside of backward(), before the gradients are exchanged: "
                "call optimizer.step() after backward(), not in a hook"
            )

    def _replace(self, optimizer: Optimizer, stepped_ids: set[int]) -> None:
        """Use a new optimizer in place of the prepared ones that have parameters in common with it."""
        for prepared in self._prepared:
            if stepped_ids.isdisjoint(_whole_ids(prepared)):
                continue
            prepared.synchronizer.check_new_optimizer(optimizer)
            replaced = next((old for old in prepared.optimizers if stepped_ids & parameter_ids(old)), None)
            if replaced is not None:
                self._guesses.adopt_optimizer(prepared, replaced, optimizer)


def _whole_ids(prepared: PreparedModels) -> set[int]:
    """Return the ``id`` of each prepared parameter, as optimizers have it: in one piece, also if it is split."""
    return {id(getattr(p, "whole", p)) for p in prepared.models.all}
