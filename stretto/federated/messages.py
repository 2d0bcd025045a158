"""Tasks and updates as plain values and tensors, compressed as the strategy says, for the network.

Only parameters are compressed. Buffers, such as the statistics of batch norm, are small and are sent as they are.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, Final

import torch
from torch import Tensor

from stretto.core import Codec
from stretto.core.tensor_info import ParameterInfo, TensorInfo
from stretto.errors import ProtocolError
from stretto.federated.evaluation import Evaluation
from stretto.federated.layout import Layout
from stretto.federated.updates import Task, Update, is_finite

VERSION: Final = 2
"""Of these messages. Clients and the server must have the same one."""
_LARGEST_METRIC: Final = 1e100
"""Larger results count as infinite: their sum could overflow."""


def encode_weights(weights: Tensor, codec: Codec, layout: Layout, round_number: int) -> list[Tensor]:
    """Return the weights that all clients of a round get."""
    return _encode(weights, codec, layout, round_number, None)[0]


def encode_task(task: Task, weights: list[Tensor]) -> dict[str, Any]:
    """Return a task for the network. ``weights``: from :func:`encode_weights`."""
    return {
        "kind": "task",
        "round": task.round,
        "weights": weights,
        "correction": task.correction,
        "training": task.training,
    }


def decode_weights(message: Mapping[str, Any], codec: Codec, layout: Layout) -> Tensor:
    """Return the weights in a message from :func:`encode_task`."""
    return _decode(message["weights"], codec, layout, message["round"])


def decode_task(message: Mapping[str, Any], weights: Tensor, seed: int) -> Task:
    """Return the task that :func:`encode_task` wrote. ``weights``: from :func:`decode_weights`."""
    return Task(
        round=message["round"],
        weights=weights,
        correction=message["correction"],
        seed=seed,
        training=message["training"],
    )


def encode_update(
    update: Update, codec: Codec, layout: Layout, seed: int, codec_state: Any
) -> tuple[dict[str, Any], Any]:
    """Return an update for the network, and the new state of the codec.

    Args:
        update: the update. If it is not finite, the message says only that.
        seed: the seed of the task.
        codec_state: what the codec has kept from this client's last update; None at first.
    """
    change = list[Tensor]()
    if is_finite(update.change):  # (else the codec would remember NaN, and the server refuses it anyway)
        change, codec_state = _encode(update.change, codec, layout, seed, codec_state)
    message = {
        "kind": "update",
        "round": update.round,
        "change": change,
        "samples": update.samples,
        "steps": update.steps,
        "correction": update.correction,
        "turn": update.turn,
        "seed": seed,
        **encode_evaluation(update.evaluation),
    }
    return message, codec_state


def hide_change(message: dict[str, Any]) -> dict[str, Any]:
    """Return the message of an update without the change of the weights. It says only whether that is finite."""
    return message | {"change": [torch.zeros(1)] if message["change"] else []}


def decode_update(message: Mapping[str, Any], codec: Codec, layout: Layout, *, hidden: bool = False) -> Update:
    """Return the update that :func:`encode_update` wrote.

    Args:
        message: the message.
        codec: the codec of the strategy.
        layout: the model.
        hidden: whether :func:`hide_change` has removed the change.

    Raises:
        ProtocolError: it is none, or does not fit the model.
    """
    try:
        correction = message["correction"]
        if correction is not None and (correction.numel(), correction.dtype) != (layout.num_parameters, layout.dtype):
            raise ProtocolError(f"its correction has {correction.numel():,} elements")
        if not message["change"]:
            change = torch.full((layout.numel,), math.nan)
        elif hidden:
            change = message["change"][0]
        else:
            change = _decode(message["change"], codec, layout, int(message["seed"]))
        return Update(
            round=int(message["round"]),
            change=change,
            samples=float(message["samples"]),
            steps=float(message["steps"]),
            correction=correction,
            turn=None if message["turn"] is None else int(message["turn"]),
            evaluation=decode_evaluation(message),
        )
    except (LookupError, TypeError, ValueError, AttributeError, RuntimeError) as e:
        raise ProtocolError(f"it is not an update of this version ({type(e).__name__}: {e})") from e


def encode_evaluation(evaluation: Evaluation) -> dict[str, Any]:
    """Return the results of an evaluation as a part of a message."""
    return {"metrics": evaluation.metrics, "higher_is_better": evaluation.higher_is_better}


def decode_evaluation(message: Mapping[str, Any]) -> Evaluation:
    """Return the finite results of those that :func:`encode_evaluation` wrote.

    Raises:
        ProtocolError: the message holds something else.
    """
    try:
        return Evaluation(
            {str(name): float(x) for name, x in message["metrics"].items() if abs(x) < _LARGEST_METRIC},
            {str(name): bool(x) for name, x in message["higher_is_better"].items()},
        )
    except (LookupError, TypeError, ValueError, AttributeError, RuntimeError) as e:
        raise ProtocolError(f"its results are not numbers by name ({type(e).__name__}: {e})") from e


def _encode(vector: Tensor, codec: Codec, layout: Layout, seed: int, state: Any) -> tuple[list[Tensor], Any]:
    count = layout.num_parameters
    like = _describe(layout, seed)
    payload, state = codec.encode(vector[:count], like, codec.init(like) if state is None else state)
    return [*payload, vector[count:]], state


def _decode(payload: Sequence[Tensor], codec: Codec, layout: Layout, seed: int) -> Tensor:
    like = _describe(layout, seed)
    *encoded, buffers = payload
    if buffers.shape != (layout.numel - layout.num_parameters,):
        raise ProtocolError(f"it has {buffers.numel():,} elements of buffers")
    return torch.cat([codec.decode(tuple(encoded), like, codec.init(like))[0], buffers.to(layout.dtype)])


def _describe(layout: Layout, seed: int) -> TensorInfo:
    parameters = tuple(ParameterInfo(entry.names[0], entry.shape) for entry in layout.parameters)
    return TensorInfo((layout.num_parameters,), layout.dtype, parameters, seed=seed, local_seed=seed)
