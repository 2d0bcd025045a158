"""Lets only the leader's Lightning loggers write to their trackers."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

from ...intercept.patch import assigned, replace
from ...script.link.leader import Leader
from ...step.controller import StepController

FILE_LOGGERS: Final = {"CSVLogger", "TensorBoardLogger"}
"""These write beside the checkpoints. Each machine needs those files, since its folder may become the result."""
_WRITERS: Final = ("log_metrics", "log_graph", "save", "finalize", "after_save_checkpoint")


class Loggers:
    """The patches that let only the leader write to Lightning's trackers.

    ``package`` is the name under which the script has imported Lightning.
    """

    def __init__(
        self, leader: Leader, package: str, controller: StepController, is_repeating: Callable[[], bool]
    ) -> None:
        self._is_repeating = is_repeating
        self._controller = controller
        self._leader = leader
        self._rank_zero_only = sys.modules[f"{package}.utilities.rank_zero"].rank_zero_only
        self._patched: set[type] = set()
        self._postponed: list[Callable[[], object]] = []
        self.patch(sys.modules[f"{package}.loggers"].Logger.__subclasses__())

    def patch(self, kinds: Iterable[type[Any]]) -> None:
        for kind in set(kinds) - self._patched:
            self._patched.add(kind)
            if any(base.__name__ in FILE_LOGGERS for base in kind.__mro__):
                replace(kind, "log_metrics", self._write_unless_replayed)
                continue
            for name in filter(partial(hasattr, kind), _WRITERS):
                replace(kind, name, self._write)
            replace(kind, "log_hyperparams", self._write_or_postpone)
            if isinstance(experiment := getattr(kind, "experiment", None), property):
                kind.experiment = experiment.getter(partial(self._get_experiment, experiment))

    def _get_experiment(self, original: property, logger: Any) -> Any:
        """Lightning gives the other ranks an experiment that does nothing."""
        if self._leader.is_here:
            return original.__get__(logger)
        with assigned(self._rank_zero_only, "rank", 1):
            return original.__get__(logger)

    def _write(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if not (self._leader.is_here and self._controller.orders.may_save):  # (a replay has no true metrics)
            return None
        while self._postponed:
            self._postponed.pop()()
        return original(*args, **kwargs)

    def _write_unless_replayed(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """A machine that trains alone gets the files of its save, and so may write anything until then."""
        controller = self._controller
        shares_steps = controller.division.is_in_lockstep and not controller.training.is_alone
        return None if shares_steps and self._is_repeating() else original(*args, **kwargs)

    def _write_or_postpone(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if not self._leader.is_here:
            self._postponed.insert(0, partial(original, *args, **kwargs))
        return self._write(original, *args, **kwargs)
