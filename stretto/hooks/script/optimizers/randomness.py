"""Gives an optimizer the same random numbers on all machines, so that stochastic rounding keeps their weights equal."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial, wraps
from inspect import isroutine
from typing import Any

from torch.optim import Optimizer

from ...data.random_streams import CommonState, RandomStreams
from ...data.seeded_generators import SeededGenerators
from ...shared.seeds import derive_seed


class OptimizerRandomness:
    """Seeds the global generators for one call of ``step()``, and gives the script its own ones back afterward.

    Args:
        find_seed: returns the seed of the latest all-reduce; None if the machines have their own gradients.
    """

    def __init__(self, streams: RandomStreams, find_seed: Callable[[], int | None]) -> None:
        self._streams = streams
        self._find_seed = find_seed
        self._undo = ExitStack()
        self._is_in_step = False
        self._seed: int | None = None
        self._uses = 0

    def before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: Mapping[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        """Return the arguments of the step if they have a closure, whose forward pass keeps the machine's numbers."""
        if self._is_in_step or type(optimizer).__module__.startswith("torch.optim."):  # (these draw none)
            return None
        closures = [x for x in (*args[1:], *kwargs.values()) if callable(x)]
        if not all(isroutine(x) or isinstance(x, partial) for x in closures):  # (a wrapper would hide a model)
            return None
        self._is_in_step = True
        self._enter()
        if not closures:
            return None
        return (args[0], *map(self._wrap, args[1:])), {name: self._wrap(x) for name, x in kwargs.items()}

    def after_step(self) -> None:
        self._is_in_step = False
        self._undo.close()

    def _enter(self) -> None:
        if (seed := self._find_seed()) is None:
            return
        self._uses = self._uses + 1 if seed == self._seed else 0
        self._seed = seed
        generators = SeededGenerators(partial(CommonState, self._streams), derive_seed(seed, self._uses))
        # A loop that all machines run in full has equal CPU generators, which advance as they do alone.
        self._undo.enter_context(generators.active(on_cpu=not self._streams.keeps_all))

    def _wrap(self, closure: Any) -> Any:
        if not callable(closure):
            return closure

        @wraps(closure)
        def with_own_numbers(*args: Any, **kwargs: Any) -> Any:
            self._undo.close()
            result = closure(*args, **kwargs)
            if self._is_in_step:
                self._enter()
            return result

        return with_own_numbers
