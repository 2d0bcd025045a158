"""Which tensors of a model the clients and the server exchange, and how they lie in one vector.

The vector holds all trainable parameters, then the floating-point buffers. Layers that a client keeps for itself, and
parameters that are not trained, are not part of it.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import accumulate, pairwise
from math import prod
from typing import Any

import msgspec
import torch
from torch import Tensor, nn

from stretto.checkpoint.state_dict import unsaved_buffers
from stretto.checkpoint.state_tree import checksum, dtype_named, flatten
from stretto.errors import Disagreement, UsageError
from stretto.federated.hints import some, warn_once
from stretto.federated.local_layers import local_names


class Entry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One tensor in the vector. ``names``: its names in ``state_dict()``; several if layers share it."""

    names: tuple[str, ...]
    dtype: str
    shape: tuple[int, ...]

    @property
    def numel(self) -> int:
        return prod(self.shape)

    def __str__(self) -> str:
        return f"{self.names[0]} ({self.dtype} {list(self.shape)})"


class Layout(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The tensors in the vector, in their order.

    Attributes:
        parameters: the trainable parameters.
        buffers: the floating-point buffers.
        frozen: a checksum of the parameters that are not trained. All clients must have the same ones.
        constants: a checksum of the buffers that are not exchanged, such as permutations, without counters.
    """

    parameters: tuple[Entry, ...]
    buffers: tuple[Entry, ...] = ()
    frozen: str = ""
    constants: str = ""

    @property
    def num_parameters(self) -> int:
        """The number of elements that belong to parameters; they come first."""
        return sum(entry.numel for entry in self.parameters)

    @property
    def numel(self) -> int:
        return self.num_parameters + sum(entry.numel for entry in self.buffers)

    @property
    def dtype(self) -> torch.dtype:
        """The dtype of the vector."""
        return torch.float64 if any(e.dtype == "float64" for e in (*self.parameters, *self.buffers)) else torch.float32

    def split(self, vector: Tensor) -> list[Tensor]:
        """Return a view of ``vector`` for each tensor."""
        entries = (*self.parameters, *self.buffers)
        return [part.view(e.shape) for part, e in zip(vector.split([e.numel for e in entries]), entries, strict=True)]

    def to_state_dict(self, vector: Tensor) -> dict[str, Tensor]:
        """Return the tensors by name, with their own dtype, for ``model.load_state_dict()``."""
        entries = (*self.parameters, *self.buffers)
        parts = zip(entries, self.split(vector), strict=True)
        return {name: part.to(dtype_named(e.dtype), copy=True) for e, part in parts for name in e.names}

    def places(self) -> dict[str, slice]:
        """Return where each tensor lies in the vector, by its first name."""
        entries = (*self.parameters, *self.buffers)
        ends = accumulate((entry.numel for entry in entries), initial=0)
        return {entry.names[0]: slice(*ends_of) for entry, ends_of in zip(entries, pairwise(ends), strict=True)}

    def is_like(self, other: Layout) -> bool:
        """Return whether clients with these two models can train together."""
        return self == msgspec.structs.replace(other, constants=self.constants)

    def check_equal(self, other: Layout) -> None:
        """Check that another client has the same model.

        Raises:
            Disagreement: it has not; the message names the first tensors that differ.
        """
        if self.constants != other.constants and self.constants and other.constants:
            warn_once(
                "clients have different values in buffers of the model that they do not exchange: those with integers "
                "or booleans, and with persistent=False. If these are random, such as permutations, create them from "
                "the same seed on all clients"
            )
        if self.is_like(other):
            return
        ours, theirs = ({str(e) for e in (*x.parameters, *x.buffers)} for x in (self, other))
        if missing := sorted(ours - theirs) + sorted(theirs - ours):
            raise Disagreement(
                f"this client's model differs from the others' in {some(missing)}: use the same "
                "model, dtype and layers to train on all clients"
            )
        if self.frozen != other.frozen:
            raise Disagreement(
                "the parameters that are not trained differ from the others': load the same pretrained weights on all "
                "clients, or create them from the same seed"
            )
        raise Disagreement("this client's model has its tensors in another order: create it in the same way")


class FlatModel:
    """Reads and writes the exchanged tensors of a model as one vector.

    Args:
        local: the tensors that the client keeps for itself: see :func:`stretto.federated.local_layers.local_names`.

    Attributes:
        layout: describes the vector.

    Raises:
        UsageError: nothing is left to exchange, or a pattern matches nothing.
    """

    def __init__(self, model: nn.Module, local: str = "") -> None:
        named = _tensors_by_name(model)
        self._model, self._own = model, local_names(model, named, local)
        exchanged = {name: x for name, x in named.items() if name not in self._own}
        parameters = {name: x for name, x in exchanged.items() if isinstance(x, nn.Parameter) and x.requires_grad}
        others = {name: x for name, x in exchanged.items() if not isinstance(x, nn.Parameter)}
        buffers = {name: x for name, x in others.items() if x.is_floating_point() and bool(x.isfinite().all())}
        if not parameters:
            raise UsageError("the model has no trainable parameter that is exchanged: see requires_grad, and local=")
        frozen = {name: x for name, x in exchanged.items() if isinstance(x, nn.Parameter) and not x.requires_grad}
        self._frozen = list(frozen)
        constants = [x for name, x in others.items() if x.ndim and name not in buffers]
        constants += unsaved_buffers(model).values()
        self.layout = Layout(
            tuple(_entries(parameters)),
            tuple(_entries(buffers)),
            _checksum([x.detach() for x in frozen.values()]),
            _checksum(constants),
        )

    @property
    def is_exact(self) -> bool:
        """Whether the model has exactly the values of a vector after :meth:`write`."""
        entries = (*self.layout.parameters, *self.layout.buffers)
        return all(dtype_named(entry.dtype) == self.layout.dtype for entry in entries)

    @property
    def own(self) -> dict[str, Tensor]:
        """The tensors that the client keeps for itself, by name."""
        named = _tensors_by_name(self._model) if self._own else {}
        return {name: named[name] for name in self._own}

    def read(self) -> Tensor:
        """Return the present values as a new vector."""
        dtype = self.layout.dtype
        return torch.cat([x.detach().to("cpu", dtype).reshape(-1) for x in self._tensors()])

    @torch.no_grad()
    def write(self, vector: Tensor) -> list[Tensor]:
        """Set the exchanged tensors from a vector. Return those that are parameters."""
        tensors = self._tensors()
        for x, values in zip(tensors, self.layout.split(vector), strict=True):
            x.copy_(values)
        return tensors[: len(self.layout.parameters)]

    def check_frozen(self) -> None:
        """Check that parameters that were not trained at the beginning still are not.

        Raises:
            UsageError: one is trained, and the others would not get it.
        """
        named = _tensors_by_name(self._model) if self._frozen else {}
        if trained := [name for name in self._frozen if name in named and named[name].requires_grad]:
            raise UsageError(
                f"{some(trained)} had requires_grad=False when client.prepare() was called, and so the clients do not "
                "exchange it: to train it later, freeze it after client.prepare()"
            )

    def _tensors(self) -> list[Tensor]:
        """Return the exchanged tensors as the model has them now: ``model.to()`` and modules replace buffers."""
        named = _tensors_by_name(self._model)
        try:
            return [named[entry.names[0]] for entry in (*self.layout.parameters, *self.layout.buffers)]
        except KeyError as e:
            raise UsageError(f"the model has lost {e} since client.prepare() was called: change it before") from None


def _tensors_by_name(model: nn.Module) -> dict[str, Tensor]:
    """Return parameters and buffers by their names in ``state_dict()``."""
    return {name: x for name, x in model.state_dict(keep_vars=True).items() if isinstance(x, Tensor)}


def _entries(named: dict[str, Any]) -> Iterator[Entry]:
    names: dict[Tensor, list[str]] = {}
    for name, x in named.items():
        names.setdefault(x, []).append(name)
    for x, own in names.items():
        yield Entry(tuple(own), str(x.dtype).removeprefix("torch."), tuple(x.shape))


def _checksum(tensors: list[Tensor]) -> str:
    return checksum(*flatten(tensors)) if tensors else ""
