"""Calls the handlers of a function in their stated order. Some run before ``import torch``, so that import waits."""

from __future__ import annotations

import os
import sys
from collections.abc import Collection, Sequence
from functools import partial, reduce, wraps
from threading import get_ident
from types import ModuleType
from typing import Any, Final

from ..shared.features import Feature
from ..shared.import_watch import when_imported
from ..shared.launcher_pipe import warn_for_all
from ..shared.unrecorded import unrecorded
from .patch import Function, assign_with_aliases, assigned, wrap

_ALL: Final[list[Point]] = []
_UNUSED: Final[set[Feature]] = set()


def set_unused(features: Collection[Feature]) -> None:
    """Leave out the handlers of these features from the next call on, and put all others back."""
    if set(features) != _UNUSED:
        _UNUSED.clear()
        _UNUSED.update(features)
        for point in _ALL:
            point.update()


class Point:
    """Foreign functions that share their handlers. They are patched once, when they get the first one.

    Args:
        targets: each as ``module:function`` or ``module:Class.method``. The module may be imported later.
        order: the features that may each have one handler.
        is_eager_only: whether the compiler traces the function without its handlers.
    """

    def __init__(self, *targets: str, order: Sequence[Feature], is_eager_only: bool = False) -> None:
        self._order = order
        self._handlers: dict[Feature, Function | None] = {}
        self.active: list[Function] = []
        self._targets = list(targets)
        self._is_eager_only = is_eager_only
        self._patched: list[tuple[object, str]] = []
        _ALL.append(self)

    def set(self, feature: Feature, handler: Function | None) -> None:
        """Register the handler of a feature, or remove it with None."""
        assert feature in self._order, f"give {feature} its place in intercept/points.py"
        if self._handlers.get(feature) != handler:
            self._handlers[feature] = handler
            self.update()

    def update(self) -> None:
        self.active = [*filter(None, (self._handlers.get(one) for one in self._order if one not in _UNUSED))]
        if self.active:
            self.patch()

    def patch(self) -> None:
        """Patch the targets now, as for a function that a script may import by name before it has a handler."""
        while self._targets:
            module, _, path = self._targets.pop().partition(":")
            when_imported(module, partial(self._patch_module, path))

    def _patch_module(self, path: str, module: ModuleType) -> None:
        *classes, name = path.split(".")
        if hasattr(owner := reduce(getattr, classes, module), name) or classes:
            self.add_target(owner, name)
        else:
            warn_for_all(f"this {module.__name__} has no {name}, so Stretto misses what the script does with it")

    def add_target(self, owner: object, name: str) -> None:
        """Patch one more function, such as the method of a subclass that the script has defined."""
        if (owner, name) not in self._patched:
            self._patched.append((owner, name))
            own = getattr(owner, name)
            patched = property(self._wrap(own.__get__)) if isinstance(own, property) else self._wrap(own)
            assign_with_aliases(owner, name, patched)

    def _wrap(self, original: Function) -> Function:
        is_bypassed = sys.modules["torch"].compiler.is_compiling if self._is_eager_only else bool

        @wraps(original)
        def patched(*args: Any, **kwargs: Any) -> Any:
            return (original if is_bypassed() else self._chain(original))(*args, **kwargs)

        return patched

    def _chain(self, proceed: Function) -> Function:
        for handler in reversed(self.active):
            proceed = partial(handler, proceed)
        return proceed


class Backward(Point):
    """The point of ``backward()``. Its handlers are never compiled, and see no pass while another ``is_running``."""

    _passes = 0  # Of all threads, since a device runs nested passes in its own.

    @property
    def is_running(self) -> bool:
        return self._passes > 0

    def _wrap(self, original: Function) -> Function:
        from ..shared.torch_internals import never_compiled

        self._original = original
        return wrap(original, never_compiled(self._dispatch))

    def _dispatch(self, original: Function, /, tensors: Any, *args: Any, **kwargs: Any) -> None:
        (original if self.is_running else self._chain(self.run))(tensors, *args, **kwargs)

    def run(self, *args: Any, **kwargs: Any) -> None:
        """Make a backward pass without any further handler."""
        self._passes += 1
        try:
            self._original(*args, **kwargs)
        finally:
            self._passes -= 1


class ModuleCall(Point):
    """The point of ``Module.__call__``, for the thread that has set a handler last. ``is_running`` inside a model."""

    is_running = False

    def set(self, feature: Feature, handler: Function | None) -> None:
        self._home = (os.getpid(), get_ident())
        super().set(feature, handler)

    def _wrap(self, original: Function) -> Function:
        import torch

        def call(module: Any, /, *args: Any, **kwargs: Any) -> Any:
            if torch.compiler.is_compiling() or self.is_running or (os.getpid(), get_ident()) != self._home:
                return original(module, *args, **kwargs)
            return self._chain(self.run)(module, *args, **kwargs)

        self._original = original
        return call

    def run(self, module: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Call a module without any further handler. The compiler must not meet the patch inside a model."""
        from ..shared.torch_internals import has_compiled_functions, has_parameters, is_compiled_wrapper

        if not (has_parameters(module) or is_compiled_wrapper(module)):  # (a transform or a metric may call a model)
            return self._original(module, *args, **kwargs)
        with assigned(self, "is_running", True):
            if not has_compiled_functions():
                return self._original(module, *args, **kwargs)
            with assigned(*self._patched[0], self._original):
                return self._original(module, *args, **kwargs)


class Event(Point):
    """A point whose handlers only listen. Its ``targets`` are methods that fire it afterward, with their object."""

    def fire(self, *args: Any) -> None:
        for handler in self.active:
            handler(*args)

    def _wrap(self, original: Function) -> Function:
        import torch

        @wraps(original)
        def patched(owner: object, /, *args: Any, **kwargs: Any) -> None:
            original(owner, *args, **kwargs)
            if not torch.compiler.is_compiling():
                with unrecorded:
                    self.fire(owner)

        return patched


class AuditEvents(Event):
    """Python's audit events whose names are the ``targets``. Their hook slows Python a little, and stays for good."""

    def patch(self) -> None:
        if names := frozenset(self._targets):
            self._targets = []
            sys.addaudithook(lambda name, arguments: self.fire(name, arguments) if name in names else None)
