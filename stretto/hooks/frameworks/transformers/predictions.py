"""Computes one batch of an evaluation of ``Trainer``, in a form that other machines can use in place of their own."""

from __future__ import annotations

import base64
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from numbers import Number
from typing import Any, Final
from zlib import crc32

import torch
from torch import Tensor

from ...calls.effects import CONTAINERS, summarize
from ...encoding import Message
from ...intercept.patch import assigned
from ...shared.optional_numpy import np
from ...shared.torch_internals import count_writes

_LIBRARIES: Final = (
    "torch",
    "transformers",
    "accelerate",
    "peft",
    "trl",
    "deepspeed",
    "datasets",
    "llamafactory",
    "wandb",
)
_WITHOUT_EFFECT: Final = ("_logs", "_last_loaded_step", "_modules", "_parameters")
"""Attributes that only feed TRL's table of completions, or that sharding swaps."""


@dataclass(frozen=True)
class EncodedTensor(Message):
    """A tensor in a form that a message can hold."""

    dtype: str
    shape: tuple[int, ...]
    data: str
    is_on_cpu: bool


@dataclass(frozen=True)
class Prediction(Message):
    """The loss, the logits and the labels of a batch, and what it has added to the metrics that TRL collects."""

    outputs: Any
    metrics: dict[str, list[float]]

    @property
    def nbytes(self) -> int | None:
        """None if the outputs have objects that cannot be sent."""
        sizes: list[int] = []
        try:
            _map_tensors((self.outputs, self.metrics), lambda x: sizes.append(x.nbytes))
        except TypeError:
            return None
        return sum(sizes)

    def encode(self) -> Prediction:
        return Prediction(*_map_tensors((self.outputs, self.metrics), _encode))

    def decode(self, device: torch.device) -> Prediction:
        return Prediction(*_map_tensors((self.outputs, self.metrics), partial(_decode, device)))


class Predictor:
    """The code that computes one batch of a divided evaluation.

    It applies ``preprocess_logits_for_metrics`` in place of the loop, since that may shrink the logits by far.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._preprocess = trainer.preprocess_logits_for_metrics
        metrics = getattr(trainer, "_metrics", None)
        self._has_metrics = isinstance(metrics, dict) and isinstance(metrics.get("eval"), defaultdict)

    def compute(self, step: Callable[[], Any]) -> Prediction:
        added = defaultdict[str, list[float]](list)
        trainer = self._trainer
        with assigned(trainer, "_metrics", trainer._metrics | {"eval": added}) if self._has_metrics else nullcontext():
            loss, logits, labels = step()
        if logits is not None and self._preprocess is not None:
            labels = None if labels is None else self._pad(labels)
            logits = self._preprocess(self._pad(logits), labels)
        return Prediction((loss, logits, labels), dict(added))

    def _pad(self, tensors: Any) -> Any:
        return self._trainer.accelerator.pad_across_processes(tensors, dim=1, pad_index=-100)

    def apply(self, prediction: Prediction) -> Any:
        """Return what ``prediction_step`` returns."""
        for name, values in prediction.metrics.items():
            self._trainer._metrics["eval"][name] += values
        return prediction.outputs

    def read_state(self) -> dict[str, object]:
        """Return what a batch must not change, since other machines would miss that."""
        trainer = self._trainer
        owners = {type(trainer).__name__: _read_attributes(trainer)}
        owners |= {name or "model": _read_module(one) for name, one in trainer.model.named_modules()}
        preprocessor = getattr(self._preprocess, "__self__", self._preprocess)
        owners["preprocess_logits_for_metrics"] = _read_attributes(preprocessor)
        return {
            f"{label}.{name}": summary
            for label, attributes in owners.items()
            for name, value in attributes.items()
            if (summary := summarize(value, _describe, _list_parts))
        }


def find_obstacle(trainer: Any, *, is_prediction: bool) -> str:
    """Return why the script may need to see all batches."""
    args = trainer.args
    if "inputs" in getattr(args, "include_for_metrics", ()) or getattr(args, "include_inputs_for_metrics", False):
        return "compute_metrics gets the inputs"
    if not is_from_library(trainer.prediction_step):
        return f"{type(trainer).__name__} has its own prediction_step"
    modules = trainer.model.modules() if is_prediction else ()
    hooks = (hook for one in modules for hook in (*one._forward_pre_hooks.values(), *one._forward_hooks.values()))
    return "" if all(map(is_from_library, hooks)) else "a hook may collect the activations of predict()"


def is_from_library(code: object) -> bool:
    """Return whether a class or a function is that of a known library, and not the script's."""
    module = getattr(getattr(code, "func", code), "__module__", None) or ""
    return module.partition(".")[0] in _LIBRARIES


def _read_attributes(owner: object) -> dict[str, object]:
    return {name: x for name, x in getattr(owner, "__dict__", {}).items() if name not in _WITHOUT_EFFECT}


def _read_module(module: torch.nn.Module) -> dict[str, object]:
    """A library keeps its caches under private names, or in tensors that it replaces. The rest may be the script's."""
    if not is_from_library(type(module)):
        return _read_attributes(module)
    public = {name: x for name, x in vars(module).items() if not name.startswith("_")}
    return {name: x for name, x in public.items() if not isinstance(x, Tensor) or count_writes(x)}


def _describe(value: object, numel: int) -> Iterator[object]:
    if type(value) is not bool and isinstance(value, Number):
        yield repr(value)
    elif isinstance(value, Tensor):
        yield id(value), count_writes(value)
    elif isinstance(value, (dict, list, set, deque)):
        yield len(value)
    elif isinstance(value, np.ndarray):
        yield crc32(value.flat[:numel].tobytes())


def _list_parts(value: object) -> Collection[object]:
    if isinstance(value, CONTAINERS):
        return value.values() if isinstance(value, dict) else value
    return () if is_from_library(type(value)) else _read_attributes(value).values()


def _map_tensors(x: Any, function: Callable[[Any], Any]) -> Any:
    if type(x) is EncodedTensor or (type(x) is Tensor and x.layout == torch.strided):
        return function(x)
    if type(x) in (tuple, list):
        return type(x)(_map_tensors(item, function) for item in x)
    if type(x) is dict:
        return {key: _map_tensors(item, function) for key, item in x.items()}
    if x is None or type(x) in (int, float, str):
        return x
    raise TypeError(f"a {type(x).__name__} cannot be sent")


def _encode(x: Tensor) -> EncodedTensor:
    flat = torch.empty(x.numel(), dtype=x.dtype, device="cpu").copy_(x.detach().reshape(-1))
    data = base64.b64encode(flat.view(torch.uint8).numpy().tobytes()).decode()
    return EncodedTensor(str(x.dtype).removeprefix("torch."), tuple(x.shape), data, x.is_cpu)


def _decode(device: torch.device, x: EncodedTensor) -> Tensor:
    dtype = getattr(torch, x.dtype)
    flat = torch.frombuffer(bytearray(base64.b64decode(x.data)), dtype=dtype) if x.data else torch.empty(0, dtype=dtype)
    return flat.view(x.shape).to("cpu" if x.is_on_cpu else device)
