"""A few numbers for each tensor of a step, which tell other data from the rounding errors of another processor."""

from __future__ import annotations

import math
import platform
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, TypeAlias
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ..data.passes import Pass
from ..data.rank_data import RankData
from ..intercept.patch import Function
from ..resuming.samples import take_samples
from ..script.gradients.backward import BackwardPasses
from ..script.gradients.parameters import parameters_of
from ..shared.devices import accelerator_in_use
from ..shared.parts import local_part
from ..shared.torch_internals import without_modes
from ..shared.unrecorded import unrecorded

Measure: TypeAlias = list[float]
"""The standard deviation of some elements, their mean, and random projections."""
_PROJECTIONS: Final = 4
_KEPT_CALLS: Final = 4
_SAMPLED_WEIGHTS: Final = 8


def measure(sample: Tensor) -> Measure:
    with without_modes():  # (the test of a loss would take this for the script's computation)
        x = sample.cpu().double().nan_to_num(0, 0, 0)
        centered = x - x.mean()
        squares = torch.arange(1, len(x) + 1, dtype=x.dtype, device="cpu").square()
        projections = [float(centered @ (squares * turn).cos()) for turn in range(1, _PROJECTIONS + 1)]
        numbers = [float(centered.norm()), float(x.mean()) * len(x) ** 0.5, *projections]
    return [float(f"{number / len(x) ** 0.5:.6g}") for number in numbers]


def measure_all(tree: Any) -> list[Measure]:
    return [measure(sample) for sample in take_samples(tree)]


def is_close(one: Measure, other: Measure, tolerance: float) -> bool:
    """The tolerance is relative to the spread of the elements."""
    limit = tolerance * (one[0] + abs(one[1]) / 10) + 1e-12
    return all(abs(a - b) <= limit for a, b in zip(one, other, strict=True))


def measure_weights(optimizer: Optimizer, *, of_gradients: bool = False) -> list[Measure]:
    """Return one measure for tensors from all parts of a model, since some gradients are only rounding errors."""
    weights = list(parameters_of([optimizer]))
    tensors = [x.grad for x in weights if x.grad is not None] if of_gradients else weights
    samples = take_samples([local_part(x) for x in tensors[:: len(tensors) // _SAMPLED_WEIGHTS + 1]])
    with without_modes():
        joined = torch.cat([x.cpu().double() for x in samples]) if samples else None
        return [measure(joined)] if joined is not None and joined.isfinite().all() else []


def describe_platform() -> str:
    """Return what decides how this process rounds, and which random numbers its device draws."""
    if (kind := accelerator_in_use()) is not None:
        name = getattr(torch.get_device_module(kind), "get_device_name", lambda: kind)()
        return f"{torch.__version__} on {name}"
    model = platform.machine()
    with suppress(OSError, StopIteration), Path("/proc/cpuinfo").open(encoding="utf-8") as lines:
        model = next(line for line in lines if line.startswith("model name")).partition(":")[2].strip()
    return f"{torch.__version__} on {model} with {torch.get_num_threads()} threads"


class StepMeasures:
    """Measures the batches, the inputs and the losses of the step in progress, while it ``is_watching``.

    Attributes:
        is_rough: whether a model has computed on an accelerator or in half precision.
        first_batches: samples of the first batch of each pass, unless that was only a slice.
    """

    def __init__(self, data: RankData, backward: BackwardPasses) -> None:
        self._data = data
        self._backward = backward
        self.is_watching = True
        self.is_rough = False
        self.first_batches = WeakKeyDictionary[Pass, list[Tensor]]()
        self._inputs = deque[list[Measure]](maxlen=_KEPT_CALLS)
        self._losses = deque[float](maxlen=_KEPT_CALLS)

    @property
    def is_sliced(self) -> bool:
        return self._data.slices.latest not in (None, 1)

    def on_batch(self, current: Pass, batch: object) -> None:
        if self.is_watching and current.has_gradients and current.drawn == 1:
            self.first_batches[current] = [] if self.is_sliced else take_samples(batch)

    def on_module(self, proceed: Function, module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        if self.is_watching and torch.is_grad_enabled() and module.training and not unrecorded.depth:
            with unrecorded:
                given = (*args, *kwargs.values())
                self._inputs.append(measure_all([x for x in given if not getattr(x, "requires_grad", False)]))
                self.is_rough = self.is_rough or _is_rough(module)
        return proceed(module, *args, **kwargs)

    @unrecorded
    def on_backward(self) -> None:
        if self.is_watching and (loss := self._backward.loss) is not None:
            self._losses.append(loss if math.isfinite(loss) else 0.0)

    def pop(self, count: int = _KEPT_CALLS) -> dict[str, Any]:
        """Return the measures of the last calls and backward passes, and forget all."""
        found = {"inputs": _join(list(self._inputs)[-count:]), "losses": list(self._losses)[-count:]}
        self._inputs.clear()
        self._losses.clear()
        return found

    def measure_first_batch(self) -> list[Measure]:
        """Return the measures for the pass that trains."""
        current = self._data.progress.leading or self._data.progress.latest
        return [] if current is None else [measure(sample) for sample in self.first_batches.get(current, ())]


def _is_rough(module: nn.Module) -> bool:
    is_half = any(x.element_size() < 4 for x in module.parameters())
    return is_half or torch.is_autocast_enabled("cpu") or accelerator_in_use() is not None


def _join(lists: Sequence[list[Measure]]) -> list[Measure]:
    return [one for measures in lists for one in measures]
