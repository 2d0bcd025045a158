"""The state that skipped calls would have changed: attributes of modules, and outer variables of hooks and callbacks.

If ``forward()`` does ``self.calls += 1``, the save has ``calls``, and the restarted script gets it when it arrives
there. Numbers that each call changes are in the record too, so that the loop reads the right ones while it replays.
"""

from __future__ import annotations

import copy
import inspect
import random
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from functools import partial
from itertools import islice
from types import ModuleType, SimpleNamespace
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdRef

from ..calls.trees import list_tensors
from ..script.history.attribute_values import write_value
from ..script.history.attributes import is_helper, is_of_framework, list_attributes, number_alike
from ..script.model.modules import Modules
from ..shared.optional_numpy import HAS_NUMPY, np
from ..shared.script_code import is_of_script
from ..shared.torch_internals import (
    count_writes,
    list_backward_hooks,
    list_hooks,
    list_scripted_attributes,
    without_modes,
    without_subclasses,
)
from .module_copies import describe_copies, rebuild_copy

_OF_PYTORCH: Final = frozenset(vars(nn.Module()))
_OF_OPTIMIZERS: Final = ("defaults", "state", "param_groups")
_WRAPPERS: Final = ("torch.nn.parallel", "torch.distributed", "torch._dynamo", "torch.jit", "torch.fx")
_LIGHTNING: Final = ("lightning", "pytorch_lightning")
_PLAIN: Final = (bool, int, float, str, type(None))
_ARGUMENT: Final = "argument "
_DEPTH: Final = 3
_ACTIVATION_BYTES: Final = 1 << 20
"""A larger tensor with a graph is from the last forward pass. Unless it is an RNN's state, the next one replaces it."""
_ACTIVATIONS_ROOM: Final = 16 << 20
_MAX_ITEMS: Final = 64
_GLANCED_ITEMS: Final = 4
_NUMPY_GENERATORS: Final = (np.random.Generator, np.random.RandomState) if HAS_NUMPY else ()


class _Globals:
    """Shows a function's global variables as attributes."""

    def __init__(self, function: Any) -> None:
        self.__dict__ = function.__globals__


class _Items:
    """Shows the items of a list, a tuple or a dict as attributes. They cannot be assigned."""

    def __init__(self, container: Any) -> None:
        pairs = container.items() if isinstance(container, dict) else enumerate(container)
        self.__dict__ = {str(key): item for key, item in pairs}


class _Variable(NamedTuple):
    holder: object
    name: str

    def get(self) -> Any:
        try:
            return getattr(self.holder, self.name, None)
        except ValueError:  # (an empty cell)
            return None

    def set(self, value: Any) -> None:
        """No code of the holder runs, unless TorchScript has the attribute."""
        assign = setattr if isinstance(self.holder, torch.jit.ScriptModule) else object.__setattr__
        assign(self.holder, self.name, value)

    def read(self) -> Any:
        """A generator stands for its state, and a named tuple for its items."""
        x = self.get()
        if _is_named_tuple(x):
            return tuple(x)
        if isinstance(x, _NUMPY_GENERATORS):
            return x.bit_generator.state if isinstance(x, np.random.Generator) else x.get_state()
        if isinstance(x, torch.Generator):
            return x.get_state()
        return x.getstate() if type(x) is random.Random else x

    def write(self, value: Any, is_written: Callable[[Tensor], bool]) -> None:
        """Containers and tensors change in place, since the script may have other names for them."""
        x = self.get()
        if (value := _fill(x, value, is_written)) is x:
            return
        if isinstance(self.holder, torch.jit.ScriptModule):  # (it returns copies of its containers)
            self.set(value)
        elif HAS_NUMPY and isinstance(x, np.random.Generator):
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
        elif _is_named_tuple(x) and type(value) is tuple:
            self.set(x._make(value))
        elif type(x) is type(value) and isinstance(x, (dict, set)):
            x.clear()
            x.update(value)
        else:
            self.set(value)


class Variables:
    """The variables of one rank that a replay would leave wrong.

    Attributes:
        is_of_model: tells whether a tensor has the memory of a module or an optimizer, and so must not be replaced.
        is_written: tells whether the script changes a tensor in place, so that its views must stay views of it.
    """

    def __init__(self, modules: Modules) -> None:
        self.is_of_model: Callable[[Tensor], bool] = lambda _: False
        self.is_written: Callable[[Tensor], bool] = lambda _: False
        self._modules = modules
        self._initial: dict[str, object] = {}
        self._outer: dict[str, _Variable] = {}
        self._of_calls: dict[str, None] = {}
        self._candidates: dict[str, _Variable] = {}
        self._callbacks: dict[str, object] = {}
        self._surveyed: set[str] = set()
        self._has_changed_arguments = False

    def _list_of_callbacks(self) -> dict[str, _Variable]:
        """Return their attributes, and the outer variables."""
        found = dict(pair for name, one in self._outer.items() for pair in _with_parts(name, one, _DEPTH))
        for name, callback in self._callbacks.items():
            found |= dict(_list_parts(name, callback, _DEPTH))
        return found

    def _list_all(self) -> dict[str, _Variable]:
        found = self._list_of_callbacks()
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
        self._callbacks = {}

    def watch_callbacks(self, callbacks: Sequence[object]) -> None:
        """While a framework runs the loop, only its callbacks can change their outer variables."""
        kinds = (kind for one in callbacks for kind in type(one).__mro__ if is_of_script(kind))
        self._outer = _list_outer(method for kind in kinds for method in vars(kind).values())
        self._candidates |= self._outer
        others = (one for one in callbacks if not isinstance(one, nn.Module))
        self._callbacks = number_alike((f"callback {type(one).__name__}", one) for one in others)
        own = (pair for name, one in self._callbacks.items() for pair in _list_parts(name, one, _DEPTH))
        self._initial = {name: _summarize(one) for name, one in self._outer.items()} | self._initial
        self._initial |= {name: _summarize(one) for name, one in own}

    def watch_call(self, module: nn.Module, call: Callable[[], Any], arguments: Mapping[int, object]) -> Any:
        """Return ``call()``, and note the variables that it changes, also among these arguments, by position."""
        layers = set(module.modules())
        own = {name: one for name, one in self._modules.list_named().items() if one in layers and _is_own(one)}
        outer = _list_outer(x for layer in own.values() for x in (type(layer).forward, *list_hooks(layer)))
        self._candidates |= outer
        outer |= _list_of_arguments(module, arguments)

        def summarize_all() -> dict[str, object]:
            found = outer | {key: x for name, one in own.items() for key, x in _list_of_module(name, one).items()}
            return {name: _summarize(one) for name, one in found.items()}

        before = summarize_all()
        result = call()
        for name in (name for name, summary in summarize_all().items() if before.get(name) != summary):
            if name in outer:
                self._outer[name] = self._candidates[name] = outer[name]
                self._has_changed_arguments |= name.startswith(_ARGUMENT)
            self._of_calls[name] = None
        return result

    def follow_arguments(self, module: nn.Module, arguments: Sequence[object]) -> None:
        """Call it before a call of a model. The loop may pass a new list in each epoch."""
        if self._has_changed_arguments:
            found = _list_of_arguments(module, dict(enumerate(arguments)))
            known = {name: one for name, one in found.items() if name in self._outer}
            self._outer |= known
            self._candidates |= known

    def find_backward_hooks(self, new: Sequence[Any]) -> None:
        """The ``new`` ones may be on any tensor."""
        modules = self._modules.list_named().values()
        parameters = (x for module in modules for x in nn.Module.parameters(module, recurse=False))
        hooks = [hook for owner in (*modules, *parameters) for hook in list_backward_hooks(owner)]
        found = _list_outer([*hooks, *new])
        self._candidates |= found
        self._outer |= {key: one for key, one in found.items() if key in self._outer}  # (a new closure has new cells)

    def watch_outer(self, call: Callable[[], Any]) -> Any:
        """Return ``call()``, and note which outer variables it is the first to change. A hook may act only rarely."""
        if not (watched := [pair for pair in self._candidates.items() if pair[0] not in self._outer]):
            return call()
        with without_subclasses():
            before = [_glance(one.get()) for _, one in watched]
        result = call()
        with without_subclasses():
            changed = dict(pair for pair, old in zip(watched, before, strict=True) if old != _glance(pair[1].get()))
        self._outer |= changed
        self._of_calls |= dict.fromkeys(changed)
        return result

    def find_of_step(self, name: str, optimizer: object, functions: Sequence[Any]) -> list[str]:
        """Name the outer variables of what an optimizer calls, and its attributes if its class is the script's."""
        found = {f"{name} {key}": one for key, one in _list_outer(functions).items()}
        own = [key for key in vars(optimizer) if key not in _OF_OPTIMIZERS] if is_of_script(type(optimizer)) else []
        for key in own:
            found |= dict(_with_parts(f"{name}.{key}", _Variable(optimizer, key), _DEPTH))
        self._candidates |= found
        self._outer |= {key: one for key, one in found.items() if key in self._outer}  # (a new closure has new cells)
        return list(found)

    def watch_step(self, names: Sequence[str], *, is_thorough: bool) -> Callable[[], None]:
        """Return a function that notes which of these variables have changed since."""
        watched = {name: self._candidates[name] for name in names if name not in self._outer}

        def look() -> dict[str, object]:
            with without_subclasses():
                return {name: _summarize(one) if is_thorough else _glance(one.get()) for name, one in watched.items()}

        def note_changes() -> None:
            changed = [name for name, now in look().items() if now != before[name]]
            self._outer |= {name: watched[name] for name in changed}
            self._of_calls |= dict.fromkeys(changed)

        before = look()
        return note_changes

    def _find(self, name: str) -> _Variable | None:
        """Return None if the script has no such module, callback or outer variable."""
        if name in self._candidates:
            return self._candidates[name]
        path, _, key = name.rpartition(".")
        if not path:
            return None
        holder = self._callbacks[path] if path in self._callbacks else self._modules.find(path)
        if holder is None and (outer := self._find(path)) is not None:
            holder = outer.get()
            return _Variable(_Items(holder) if isinstance(holder, (list, tuple, dict)) else holder, key)
        return None if holder is None else _Variable(holder, key)

    # The record

    def _list_of_calls(self) -> dict[str, _Variable]:
        found = {name: self._find(name) for name in self._of_calls}
        return {name: one for name, one in found.items() if one is not None and one.holder is not None}

    def count_items(self) -> dict[str, Any]:
        """Call it before a call of a model."""
        return {name: _count_items(one.get()) for name, one in self._list_of_calls().items()}

    def list_changes(self, counts: dict[str, Any]) -> dict[str, Any]:
        """Return the numbers that the call since :meth:`count_items` has left, as JSON."""
        changes = {name: _find_change(one.get(), counts.get(name)) for name, one in self._list_of_calls().items()}
        return {name: change for name, change in changes.items() if change is not None}

    def repeat_changes(self, changes: dict[str, Any]) -> None:
        for name, change in changes.items():
            if (one := self._find(name)) is not None and one.holder is not None:
                one.set(_apply_change(one.get(), change))

    # The save

    def describe(self) -> dict[str, Any]:
        """Return the values of those that have changed, and the lengths of those that cannot be saved.

        ``"activations"`` names those for whose results of the last forward pass there is no room.
        """
        values: dict[str, Any] = {}
        lengths: dict[str, int] = {}
        activations = []
        room = _ACTIVATIONS_ROOM
        with without_subclasses():
            for name, one in self._list_all().items():
                if name not in self._of_calls and name in self._initial and self._initial[name] == _summarize(one):
                    continue
                size = _measure_activations(x := one.read(), self.is_of_model)
                if size is not None and size <= room:
                    room -= size
                    values[name] = copy.copy(x) if isinstance(x, (list, dict)) else x
                    continue
                activations += [name] if size else []
                if (length := _find_length(x)) is not None:
                    lengths[name] = length
        return {"values": values, "lengths": lengths, "activations": activations}

    def list_lost(self, described: dict[str, Any]) -> list[Tensor]:
        """Return the script's tensors in the place of the activations that a save has left out."""
        found = (one.get() for name in described.get("activations", ()) if (one := self._find(name)) is not None)
        return [x for x in list_tensors(list(found)) if x.grad_fn is not None]

    def describe_copies(self) -> dict[str, Any]:
        held = {name: x for name, one in self._list_of_callbacks().items() if isinstance(x := one.get(), nn.Module)}
        return describe_copies(self._modules, held)

    def rebuild_copies(self, described: dict[str, Any]) -> None:
        """The verdict hears of one that cannot be made, since its saved tensors are left over."""
        for name, description in described.items():
            one = self._find(name)
            can_assign = one is not None and one.holder is not None and type(one.holder) is not _Items
            if one and can_assign and (module := rebuild_copy(self._modules, description)) is not None:
                one.set(module)
                self._outer |= {name: one} if name in self._candidates else {}

    def list_tensors(self) -> list[Tensor]:
        """Return those that :meth:`describe` includes."""
        tensors: list[Tensor] = []
        write_value(self.describe(), (), tensors)
        return tensors

    def adopt(self, described: dict[str, Any]) -> list[str]:
        """Take the values of the save, and return the names of the variables that stay wrong."""
        lacking = []
        for name, value in described["values"].items():
            if (one := self._find(name)) is None:
                continue
            if one.holder is None or type(one.holder) is _Items:  # The replay has not made this helper.
                lacking.append(name)
                continue
            if not (isinstance(value, _PLAIN) and type(one.get()) is type(value) and one.get() == value):
                one.write(value, self.is_written)
            self._initial[name] = None
            self._outer |= {name: one} if name in self._candidates else {}
        for name, length in described["lengths"].items():
            if (one := self._find(name)) is not None and length != (_find_length(one.get()) or 0):
                lacking.append(name)
        return [name.partition("@")[0] + "." + name.partition(".")[2] if "@" in name else name for name in lacking]


def _measure_activations(x: Any, is_of_model: Callable[[Tensor], bool]) -> int | None:
    """Return the bytes of the large ones in a value; None if that cannot be saved."""
    tensors: list[Tensor] = []
    if not write_value(x, (), tensors).is_whole or any(map(is_of_model, tensors)):
        return None
    return sum(y.nbytes for y in tensors if y.grad_fn is not None and y.nbytes > _ACTIVATION_BYTES)


def _is_named_tuple(x: Any) -> bool:
    return isinstance(x, tuple) and hasattr(x, "_make")


def _fill(own: Any, value: Any, is_written: Callable[[Tensor], bool]) -> Any:
    """Return the value, with the script's own tensors wherever it changes those in place."""
    if isinstance(own, Tensor) and isinstance(value, Tensor):
        if (own.shape, own.dtype) != (value.shape, value.dtype) or not is_written(own):
            return value
        with torch.inference_mode(own.is_inference()):
            own.data.copy_(value)
        return own
    if type(own) is type(value) is list:
        return [*(_fill(x, y, is_written) for x, y in zip(own, value, strict=False)), *value[len(own) :]]
    if isinstance(own, dict) and isinstance(value, dict):
        for key in value.keys() & own.keys():  # (a Counter's update() would add)
            value[key] = _fill(own[key], value[key], is_written)
    return value


def _find_length(x: Any) -> int | None:
    """Return that of a container, or of a table such as those of pandas."""
    is_table = hasattr(type(x), "columns") and isinstance(x, Sized)
    return len(x) if is_table or isinstance(x, (list, dict, set, tuple, deque)) else None


def _is_own(module: nn.Module) -> bool:
    return is_of_script(type(module)) or bool(list_hooks(module))


def _list_of_module(name: str, module: nn.Module) -> dict[str, _Variable]:
    packages = [kind.__module__ for kind in type(module).__mro__]
    if any(package.startswith(_WRAPPERS) for package in packages):
        scripted = (key for key in list_scripted_attributes(module) if key not in _OF_PYTORCH)
        return {f"{name}.{key}": _Variable(module, key) for key in scripted}
    is_of_lightning = any(package.startswith(_LIGHTNING) for package in packages)
    names = (key for key in vars(module) if key not in _OF_PYTORCH and not (is_of_lightning and key.startswith("_")))
    return dict(pair for key in names for pair in _with_parts(f"{name}.{key}", _Variable(module, key), _DEPTH))


def _hold(x: object) -> _Variable:
    """Return a variable for an object that has no known name. It can be changed only in place."""
    return _Variable(SimpleNamespace(value=x), "value")


def _list_of_arguments(model: nn.Module, arguments: Mapping[int, object]) -> dict[str, _Variable]:
    objects = ((position, x) for position, x in arguments.items() if type(x) in (list, dict) or is_helper(x, None))
    named = {f"{_ARGUMENT}{position + 1} of {type(model).__name__}": _hold(x) for position, x in objects}
    return dict(pair for name, one in named.items() for pair in _with_parts(name, one, _DEPTH))


def _with_parts(name: str, variable: _Variable, depth: int) -> Iterator[tuple[str, _Variable]]:
    """Yield a variable, or the attributes of its helper object."""
    x = variable.get()
    if type(x) not in _PLAIN and depth and _is_helper(x):
        yield from _list_parts(name, x, depth - 1)
    elif depth and _has_helpers(x):
        yield from _list_parts(name, _Items(x), depth)
    elif isinstance(x, nn.Module) or not (callable(x) or inspect.ismodule(x)):
        yield name, variable


def _list_parts(name: str, owner: object, depth: int) -> Iterator[tuple[str, _Variable]]:
    for key, _ in list(vars(owner).items() if type(owner) is _Items else list_attributes(owner)):
        yield from _with_parts(f"{name}.{key}", _Variable(owner, key), depth)


def _has_helpers(x: Any) -> bool:
    if type(x) not in (list, tuple, dict) or not 0 < len(x) <= _MAX_ITEMS:
        return False
    items = x.values() if isinstance(x, dict) else x
    has_names = not isinstance(x, dict) or all(type(key) is str and "." not in key for key in x)
    return has_names and all(type(item) not in _PLAIN and _is_helper(item) for item in items)


def _is_helper(x: Any) -> bool:
    """Return whether an object is one of the script's own, or holds a list of tensors, as a library's EMA does."""
    if is_helper(x, None):
        return True
    if isinstance(x, (nn.Module, Tensor, Sized, type, ModuleType)) or is_of_framework(x):
        return False
    containers = (one for one in getattr(x, "__dict__", {}).values() if type(one) in (list, dict, OrderedDict) and one)
    return any(isinstance(next(iter(one.values() if isinstance(one, dict) else one)), Tensor) for one in containers)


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
            elif type(owner) in (list, dict):  # (as in register_hook(gradients.append))
                variables[id(owner), ""] = f"a {type(owner).__name__} of a hook", _hold(owner)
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
    with without_modes():  # (a tensor that was replaced has changed, even if it has its first value again)
        return write_value(x).text, isinstance(x, Tensor) and (count_writes(x), WeakIdRef(x))


def _glance(x: Any) -> object:
    """Return what changes with a variable, at little cost."""
    if type(x) in _PLAIN:
        return x if x == x else "nan"  # noqa: PLR0124
    if isinstance(x, dict) and len(x) <= _MAX_ITEMS:
        return [len(item) if type(item) is list else _identify(item) for item in x.values()]
    if isinstance(x, (list, dict)):
        return id(x), len(x), [*map(_identify, islice(x.values() if isinstance(x, dict) else x, _GLANCED_ITEMS))]
    return _identify(x), len(x) if isinstance(x, (set, deque)) else 0


def _identify(x: Any) -> object:
    return (id(x), count_writes(x)) if isinstance(x, Tensor) else id(x)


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
