"""The state that skipped calls would have changed: attributes of modules, and outer variables of hooks and callbacks.

If ``forward()`` does ``self.calls += 1``, the save has ``calls``, and the restarted script gets it when it arrives
there. Numbers that each call changes are in the record too, so that the loop reads the right ones while it replays.
"""

from __future__ import annotations

import copy
import inspect
import random
from collections.abc import Callable, Iterable, Iterator, Sized
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdRef

from ..script.history.attribute_values import write_value
from ..script.history.attributes import is_helper, is_of_script, list_attributes, number_alike
from ..script.model.modules import Modules
from ..shared.optional_numpy import HAS_NUMPY, np
from ..shared.torch_internals import count_writes, list_backward_hooks, list_hooks, without_subclasses

_OF_PYTORCH: Final = frozenset(vars(nn.Module()))
_WRAPPERS: Final = ("torch.nn.parallel", "torch.distributed", "torch._dynamo", "torch.jit", "torch.fx")
_LIGHTNING: Final = ("lightning", "pytorch_lightning")
_PLAIN: Final = (bool, int, float, str, type(None))
_DEPTH: Final = 2
_MAX_BYTES: Final = 256 << 20
_ACTIVATION_BYTES: Final = 1 << 20
"""A larger tensor with a graph is from the last forward pass, and the next one replaces it."""
_MAX_ITEMS: Final = 64
_NUMPY_GENERATORS: Final = (np.random.Generator, np.random.RandomState) if HAS_NUMPY else ()


class _Globals:
    """Shows a function's global variables as attributes."""

    def __init__(self, function: Any) -> None:
        self.__dict__ = function.__globals__


class _Variable(NamedTuple):
    holder: object
    name: str

    def get(self) -> Any:
        with suppress(ValueError):  # (an empty cell)
            return getattr(self.holder, self.name, None)
        return None

    def read(self) -> Any:
        """A generator stands for its state."""
        x = self.get()
        if isinstance(x, _NUMPY_GENERATORS):
            return x.bit_generator.state if isinstance(x, np.random.Generator) else x.get_state()
        if isinstance(x, torch.Generator):
            return x.get_state()
        return x.getstate() if type(x) is random.Random else x

    def write(self, value: Any) -> None:
        """Containers and tensors change in place, since the script may have other names for them."""
        x = self.get()
        if HAS_NUMPY and isinstance(x, np.random.Generator):
            x.bit_generator.state = value
        elif isinstance(x, torch.Generator) or (HAS_NUMPY and isinstance(x, np.random.RandomState)):
            x.set_state(value)
        elif type(x) is random.Random:
            x.setstate(value)
        elif isinstance(x, Tensor) and isinstance(value, Tensor) and x.dtype == value.dtype and not x.requires_grad:
            x.__class__ = Tensor
            with torch.inference_mode(x.is_inference()):
                x.data = value.to(x.device)
        elif type(x) is type(value) is list:
            x[:] = value
        elif type(x) is type(value) and isinstance(x, (dict, set)):
            x.clear()
            x.update(value)
        else:
            object.__setattr__(self.holder, self.name, value)


class Variables:
    """The variables of one rank that a replay would leave wrong."""

    def __init__(self, modules: Modules) -> None:
        self._modules = modules
        self._initial: dict[str, object] = {}
        self._outer: dict[str, _Variable] = {}
        self._of_calls: dict[str, None] = {}
        self._candidates: dict[str, _Variable] = {}
        self._surveyed: set[str] = set()

    def _list_all(self) -> dict[str, _Variable]:
        found = dict(self._outer)
        for name, module in self._modules.list_named().items():
            found |= _list_of_module(name, module)
        return found

    # Finding them

    def end_setup(self) -> None:
        """What changes from now on is state."""
        for name, module in self._modules.list_named().items():
            if name not in self._surveyed:
                self._surveyed.add(name)
                self._initial |= {key: _summarize(one) for key, one in _list_of_module(name, module).items()}

    def forget_outer(self) -> None:
        """A closure may have the model of a finished training, which must be free to die."""
        self._outer = {}
        self._candidates = {}

    def watch_callbacks(self, callbacks: Iterable[object]) -> None:
        """While a framework runs the loop, only its callbacks can change their outer variables."""
        kinds = (kind for one in callbacks for kind in type(one).__mro__ if is_of_script(kind))
        self._outer = _list_outer(method for kind in kinds for method in vars(kind).values())
        self._candidates |= self._outer
        self._initial = {name: _summarize(one) for name, one in self._outer.items()} | self._initial

    def watch_call(self, module: nn.Module, call: Callable[[], Any]) -> Any:
        """Return ``call()``, and note the variables that it changes."""
        layers = set(module.modules())
        own = {name: one for name, one in self._modules.list_named().items() if one in layers and _is_own(one)}
        outer = _list_outer(x for layer in own.values() for x in (type(layer).forward, *list_hooks(layer)))

        def summarize_all() -> dict[str, object]:
            found = outer | {key: x for name, one in own.items() for key, x in _list_of_module(name, one).items()}
            return {name: _summarize(one) for name, one in found.items()}

        self._candidates |= outer
        before = summarize_all()
        result = call()
        for name in (name for name, summary in summarize_all().items() if before.get(name) != summary):
            if name in outer:
                self._outer[name] = outer[name]
            self._of_calls[name] = None
        return result

    def watch_backward(self, call: Callable[[], Any]) -> Any:
        """Return ``call()``, a backward pass, and note the variables that its hooks change."""
        modules = self._modules.list_named().values()
        parameters = (x for module in modules for x in nn.Module.parameters(module, recurse=False))
        outer = _list_outer(hook for owner in (*modules, *parameters) for hook in list_backward_hooks(owner))
        before = {name: _summarize(one) for name, one in outer.items()}
        result = call()
        self._candidates |= outer
        self._outer |= {name: one for name, one in outer.items() if before[name] != _summarize(one)}
        return result

    def _find(self, name: str) -> _Variable | None:
        """A module must be free to die."""
        if name in self._candidates:
            return self._candidates[name]
        first, *path = name.split(".")
        holder: Any = self._modules.find(first)
        for part in path[:-1]:
            holder = getattr(holder, part, None)
        return None if holder is None else _Variable(holder, path[-1])

    # The record

    def _list_of_calls(self) -> dict[str, _Variable]:
        return {name: one for name in self._of_calls if (one := self._find(name)) is not None}

    def count_items(self) -> dict[str, Any]:
        """Call it before a call of a model."""
        return {name: _count_items(one.get()) for name, one in self._list_of_calls().items()}

    def list_changes(self, counts: dict[str, Any]) -> dict[str, Any]:
        """Return the numbers that the call since :meth:`count_items` has left, as JSON."""
        changes = {name: _find_change(one.get(), counts.get(name)) for name, one in self._list_of_calls().items()}
        return {name: change for name, change in changes.items() if change is not None}

    def repeat_changes(self, changes: dict[str, Any]) -> None:
        for name, change in changes.items():
            if (one := self._find(name)) is not None:
                object.__setattr__(one.holder, one.name, _apply_change(one.get(), change))

    # The save

    def describe(self) -> dict[str, Any]:
        """Return the values of those that have changed, and the lengths of those that cannot be saved."""
        values: dict[str, Any] = {}
        lengths: dict[str, int | None] = {}
        room = _MAX_BYTES
        with without_subclasses():
            for name, one in self._list_all().items():
                if name not in self._of_calls and name in self._initial and self._initial[name] == _summarize(one):
                    continue
                x = one.read()
                tensors: list[Tensor] = []
                is_whole = write_value(x, (), tensors).is_whole
                if any(y.grad_fn is not None and y.nbytes > _ACTIVATION_BYTES for y in tensors):
                    is_whole = False
                elif (size := sum(y.nbytes for y in tensors)) > room:
                    lengths[name] = None
                    continue
                if is_whole:
                    values[name] = copy.copy(x) if isinstance(x, (list, dict)) else x
                    room -= size
                elif isinstance(x, (list, dict, set, tuple)):
                    lengths[name] = len(x)
        return {"values": values, "lengths": lengths}

    def adopt(self, described: dict[str, Any]) -> list[str]:
        """Take the values of the save, and return the names of the variables that stay wrong."""
        for name, value in described["values"].items():
            if (one := self._find(name)) is not None:
                if not (isinstance(value, _PLAIN) and type(one.get()) is type(value) and one.get() == value):
                    one.write(value)
                self._initial[name] = None
                self._outer |= {name: one} if name in self._candidates else {}
        found = {name: self._find(name) for name in described["lengths"]}
        sizes = {name: len(x) if one and isinstance(x := one.get(), Sized) else 0 for name, one in found.items()}
        lacking = [name for name, one in found.items() if one and described["lengths"][name] != sizes[name]]
        return [name.partition("@")[0] + "." + name.partition(".")[2] if "@" in name else name for name in lacking]


def _is_own(module: nn.Module) -> bool:
    return is_of_script(type(module)) or bool(list_hooks(module))


def _list_of_module(name: str, module: nn.Module) -> dict[str, _Variable]:
    packages = [kind.__module__ for kind in type(module).__mro__]
    if any(package.startswith(_WRAPPERS) for package in packages):
        return {}
    is_of_lightning = any(package.startswith(_LIGHTNING) for package in packages)
    names = (key for key in vars(module) if key not in _OF_PYTORCH and not (is_of_lightning and key.startswith("_")))
    return dict(pair for key in names for pair in _with_parts(f"{name}.{key}", _Variable(module, key), _DEPTH))


def _with_parts(name: str, variable: _Variable, depth: int) -> Iterator[tuple[str, _Variable]]:
    """Yield a variable, or the attributes of its helper object."""
    x = variable.get()
    if type(x) in _PLAIN or not (depth and is_helper(x, None) and not callable(x)):
        if not callable(x) and not inspect.ismodule(x):
            yield name, variable
        return
    for key, _ in list_attributes(x):
        yield from _with_parts(f"{name}.{key}", _Variable(x, key), depth - 1)


def _list_outer(functions: Iterable[Any]) -> dict[str, _Variable]:
    """Return the global and the enclosing variables of the script's functions, and the attributes of their owners."""
    variables: dict[tuple[int, str], tuple[str, _Variable]] = {}
    for given in functions:
        arguments = [*given.args, *given.keywords.values()] if isinstance(given, partial) else []
        method = inspect.unwrap(given.func if isinstance(given, partial) else given)
        function = getattr(method, "__func__", method)
        for owner in (*arguments, getattr(method, "__self__", method)):
            if is_helper(owner, None):
                for key, _ in list_attributes(owner):
                    variables[id(owner), key] = f"{type(owner).__name__}.{key}", _Variable(owner, key)
        if inspect.isfunction(function) and is_of_script(function):
            outer = _Globals(function)
            names = (key for key in function.__globals__ if not key.startswith("__"))
            variables |= {(id(function.__globals__), key): (key, _Variable(outer, key)) for key in names}
            for cell in function.__closure__ or ():
                variables[id(cell), ""] = f"a variable around {function.__name__}()", _Variable(cell, "cell_contents")
    named = number_alike(variables.values())
    return dict(pair for name, one in named.items() for pair in _with_parts(name, one, _DEPTH))


def _summarize(variable: _Variable) -> object:
    x = variable.read()
    if type(x) in _PLAIN:
        return repr(x)
    with without_subclasses():  # (a tensor that was replaced has changed, even if it has its first value again)
        return write_value(x).text, isinstance(x, Tensor) and (count_writes(x), WeakIdRef(x))


def _count_items(x: Any) -> Any:
    if isinstance(x, dict) and len(x) <= _MAX_ITEMS:
        return {key: _count_items(item) for key, item in x.items()}
    return len(x) if type(x) is list else None


def _find_change(x: Any, count: Any) -> Any:
    """A list is named by its new items."""
    if type(x) in (bool, int, float):
        return x
    if type(x) is list:
        start = count if type(count) is int and count < len(x) else 0
        is_plain = len(x) - start <= _MAX_ITEMS and all(type(item) in _PLAIN for item in x[start:])
        return [start, x[start:]] if is_plain else None
    if isinstance(x, dict) and len(x) <= _MAX_ITEMS:
        counts = count if isinstance(count, dict) else {}
        changes = [[key, _find_change(item, counts.get(key))] for key, item in x.items() if type(key) in _PLAIN]
        return {"items": found} if (found := [pair for pair in changes if pair[1] is not None]) else None
    return None


def _apply_change(x: Any, change: Any) -> Any:
    if isinstance(change, list):
        x = x if type(x) is list else []
        x[change[0] :] = change[1]
    elif isinstance(change, dict):
        x = x if isinstance(x, dict) else {}
        for key, item in change["items"]:
            x[key] = _apply_change(x.get(key), item)
    else:
        x = change
    return x
