"""Decides which models in a script's process belong to its training.

An inference engine may keep a copy of the model there. Its weights change with each rollout, no gradient depends on
them, and between two rollouts their memory may be unmapped. So Stretto must not even read them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Final
from weakref import WeakValueDictionary

from torch import nn

from ...data.checks.inputs import has_compiled
from ...data.forward_watch import ForwardWatch
from ...shared.torch_internals import before_each_compilation, is_compiled_wrapper, own_children, own_parameters

_ENGINES: Final = ("vllm", "sglang")
"""These packages also call their models."""


def is_engine(model: nn.Module) -> bool:
    return type(model).__module__.partition(".")[0] in _ENGINES


def outline(module: nn.Module) -> tuple[type, ...]:
    """Return its class and those of its children, since the class of a container says nothing."""
    return type(module), *map(type, own_children(module).values())


def is_trainable(modules: Iterable[nn.Module]) -> bool:
    return any(p is not None and p.requires_grad for module in modules for p in own_parameters(module).values())


class ModuleUses:
    """The modules that a script copies, and those that it calls before the first step of a new optimizer."""

    def __init__(self) -> None:
        self._used = WeakValueDictionary[int, nn.Module]()
        self.calls = ForwardWatch(self.add)
        self._misses_calls = False
        self._has_compiled_model = False
        self._follows_compiler = False

    def add(self, module: nn.Module) -> None:
        self._used[id(module)] = module

    def belongs(self, model: nn.Module, modules: Sequence[nn.Module], trained: Collection[tuple[type, ...]]) -> bool:
        """Return whether a model, which consists of these modules, is trained or called, or has an average of one.

        Args:
            trained: the :func:`outline` of each trained model, and of its parts.
        """
        if self._misses_calls or any(id(module) in self._used for module in modules) or is_trainable(modules):
            return True
        return any(kind is type(model) for kind, *_ in trained) or any(outline(one) in trained for one in modules)

    def watch_calls(self) -> None:
        """A compiled model would warn of a hook on all modules, and be compiled again."""
        if not self._follows_compiler:
            self._follows_compiler = True
            before_each_compilation(self.give_up)
        if not self._misses_calls:
            self.calls.start()
        if self._has_compiled_model or has_compiled():
            self.give_up()

    def on_module(self, module: nn.Module) -> None:
        if is_compiled_wrapper(module):
            self._has_compiled_model = True
            self.give_up()

    def give_up(self) -> None:
        """Count all modules as called, if the calls are being watched."""
        self._misses_calls |= self.calls.hook is not None
        self.calls.stop()
