"""Links the optimizers of Keras 3 and fastai, which are not PyTorch's. Each makes its steps inside a stand-in."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.optim import Optimizer

from ..intercept import points
from ..intercept.patch import Function, assigned, replace
from ..shared.features import Feature
from ..shared.unrecorded import unrecorded
from .signatures import has

_FASTAI_FLAGS: Final = {"force_train", "do_wd"}
"""fastai has these in its state before any step."""


class _StandIn(Optimizer):
    """An optimizer with the groups and the state of a foreign one, for the hooks. Its step is the closure."""

    def __init__(self) -> None:
        super().__init__([{"params": []}], {})

    def show(self, groups: Sequence[dict[str, Any]], *, is_adam: bool) -> None:
        self.param_groups += [{} for _ in groups[len(self.param_groups) :]]
        for own, group in zip(self.param_groups, groups, strict=False):
            own.update(group, **({"betas": None} if is_adam else {}))

    def step(self, closure: Any = None) -> Any:
        return closure()


def is_foreign(optimizer: Optimizer) -> bool:
    """Return whether it stands for one of Keras or fastai. Of their settings, the hooks can change only the rate."""
    return isinstance(optimizer, _StandIn)


class ForeignOptimizers:
    """The patches that show the hooks those optimizers which are not PyTorch's.

    ``step_with_scaler`` runs a function that may skip the step of an optimizer.
    """

    def __init__(self, step_with_scaler: Callable[[Optimizer, Callable[[], Any]], Any]) -> None:
        self._step_with_scaler = step_with_scaler
        self._stand_ins = WeakKeyDictionary[Any, _StandIn]()

    def _stand_in(self, optimizer: Any) -> _StandIn:
        if optimizer not in self._stand_ins:
            self._stand_ins[optimizer] = _StandIn()
        return self._stand_ins[optimizer]

    def _construct(self, original: Callable[..., None], optimizer: Any, /, *args: Any, **kwargs: Any) -> None:
        original(*args, **kwargs)
        self._stand_in(optimizer)

    def patch_fastai(self, module: Any) -> None:
        _replace(module.Optimizer, "__init__", self._construct)
        _replace(module.Optimizer, "step", self._step_fastai)

        def step(proceed: Function, scaler: Any, callback: Any, *args: Any, **kwargs: Any) -> Any:
            """fastai's scaler gets a callback, which only notes whether the step is to be skipped."""
            result = proceed(scaler, callback, *args, **kwargs)
            if getattr(callback, "skipped", False) and isinstance(getattr(callback, "opt", None), module.Optimizer):
                self._step_fastai(lambda: None, callback.opt)
            return result

        points.SCALER_STEP.set(Feature.FRAMEWORKS, step)

    def _step_fastai(self, original: Callable[..., Any], optimizer: Any, /, *args: Any, **kwargs: Any) -> Any:
        stand_in = self._stand_in(optimizer)
        hypers = optimizer.hypers
        groups = [{"params": list(group["params"]), "lr": group.get("lr")} for group in optimizer.param_groups]
        stand_in.show(groups, is_adam=any("adam" in getattr(one, "__name__", "") for one in optimizer.cbs))
        stand_in.state.update({p: state for p, state in optimizer.state.items() if state.keys() - _FASTAI_FLAGS})

        def step() -> Any:
            scaled = [own | {"lr": x["lr"]} for own, x in zip(hypers, stand_in.param_groups, strict=False)]
            with assigned(optimizer, "hypers", scaled):
                return original(*args, **kwargs)

        return stand_in.step(step)

    def patch_keras(self, module: Any) -> None:
        if any(base.__name__ == "TorchOptimizer" for base in module.Optimizer.__mro__):
            for name in ("_iterations", "_learning_rate", "_trainable_variables"):
                if not has(module.Optimizer, f"self.{name}"):
                    raise AttributeError(f"its optimizers have no {name}")
            _replace(module.Optimizer, "__init__", self._construct)
            _replace(module.Optimizer, "build", self._build_keras)
            _replace(module.Optimizer, "apply", self._apply_keras)
            _replace(module.LossScaleOptimizer, "apply", self._apply_scaled)

    def _build_keras(self, original: Callable[..., Any], optimizer: Any, variables: Any) -> None:
        """The all-reduce follows ``backward()``, and must know the weights by then."""
        original(variables)
        if not hasattr(optimizer, "inner_optimizer"):
            self._show_keras(optimizer, variables)

    @unrecorded
    def _show_keras(self, optimizer: Any, variables: Any) -> _StandIn:
        stand_in = self._stand_in(optimizer)
        own = vars(optimizer)
        weights = [x.value for x in own.get("_trainable_variables") or variables or ()]
        rate, step = (getattr(x, "value", x) for x in (optimizer.learning_rate, own["_iterations"]))
        group = {"params": weights, "lr": rate, "step": step.clone()}
        stand_in.show([group], is_adam="adam" in type(optimizer).__name__.lower())
        if optimizer.built and not stand_in.state and step:
            stand_in.state.update({p: _keras_state(own, index, weights) for index, p in enumerate(weights)})
            known = {id(x) for state in stand_in.state.values() for x in state.values()} | {id(rate), id(step)}
            others = [x.value for x in optimizer.variables if id(x.value) not in known]
            stand_in.param_groups[0].update({f"variable{number}": x for number, x in enumerate(others)})
        return stand_in

    def _apply_keras(
        self, original: Callable[..., Any], optimizer: Any, grads: Any, trainable_variables: Any = None
    ) -> Any:
        variables = None if trainable_variables is None else list(trainable_variables)
        stand_in = self._show_keras(optimizer, variables)
        own = vars(optimizer)
        weights = [x.value for x in variables or own["_trainable_variables"]]
        given = [(p, x) for p, x in zip(weights, grads, strict=False) if isinstance(x, Tensor)]

        def step() -> Any:
            if given and all(p.grad is None for p, _ in given):  # The hooks withhold them in a replayed step.
                return own["_iterations"].assign_add(1)
            rate = own["_learning_rate"]
            own["_learning_rate"] = stand_in.param_groups[0]["lr"]
            try:
                return original(grads, variables)
            finally:
                own["_learning_rate"] = rate

        with _showing(given):
            return stand_in.step(step)

    def _apply_scaled(
        self, original: Callable[..., Any], scaler: Any, grads: Any, trainable_variables: Any = None
    ) -> Any:
        stand_in = self._show_keras(scaler.inner_optimizer, trainable_variables)
        return self._step_with_scaler(stand_in, partial(original, grads, trainable_variables))


@contextmanager
def _showing(gradients: Sequence[tuple[Tensor, Tensor]]) -> Iterator[None]:
    """Those of ``torch.autograd.grad()`` are in no all-reduce. The hooks notice that only if they are in ``.grad``."""
    hidden = [(p, x) for p, x in gradients if p.grad is None]
    for p, x in hidden:
        p.grad = x.to(p)
    try:
        yield
    finally:
        for p, _ in hidden:
            p.grad = None


def _keras_state(attributes: dict[str, Any], index: int, weights: Sequence[Tensor]) -> dict[str, Tensor]:
    """Keras keeps each moment in a list, with a variable for each weight."""
    lists = {key: x for key, x in attributes.items() if isinstance(x, list) and len(x) == len(weights)}
    return {key: x[index].value for key, x in lists.items() if "variables" not in key and hasattr(x[index], "value")}


def _replace(kind: type, name: str, replacement: Callable[..., Any]) -> None:
    """The replacement gets the bound original, the object, and the arguments."""

    def method(original: Function, owner: Any, /, *args: Any, **kwargs: Any) -> Any:
        return replacement(partial(original, owner), owner, *args, **kwargs)

    replace(kind, name, torch.compiler.disable(method))
