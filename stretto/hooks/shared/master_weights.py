"""Float32 copies of half-precision weights in an optimizer. They must follow each exchange, or the next step undoes it.

Optimizers have many names for master weights. A script can give the name as ``optimizer.stretto_master_weights``.
Otherwise they are recognized by their values: after a step, a parameter is its master weights, rounded.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeGuard
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.optim import ASGD, Optimizer

from .checksum import inner_tensors
from .dtypes import HALF_PRECISION
from .errors import UsageError
from .torch_internals import local_tensor, tree_leaves

_NAME: Final = "stretto_master_weights"
_COMPARED_NUMEL: Final = 256
_MAX_LOOKS: Final = 64
"""Values that leave a doubt are compared again after this many steps at most. Each look waits for the device."""


def key_of_weights(optimizer: Optimizer) -> str:
    """Return the key under which the optimizer keeps a second sequence of weights in its state; "" if it keeps none."""
    is_schedule_free = any("train_mode" in group for group in optimizer.param_groups)
    return "z" if is_schedule_free else "ax" if isinstance(optimizer, ASGD) else ""


class MasterWeights:
    """The master weights of the trained ``parameters``."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._has_half_precision = any(p.dtype in HALF_PRECISION for p in parameters)
        self._found = WeakKeyDictionary[Optimizer, _Masters]()
        self._found_early = WeakKeyDictionary[Optimizer, _Masters]()

    def find(self, optimizers: Iterable[Optimizer]) -> None:
        """Look into new optimizers, and into those whose state has grown. Call it after a step, before any exchange."""
        for optimizer in optimizers if self._has_half_precision else ():
            self._found.setdefault(optimizer, _Masters()).find(optimizer, {})

    def find_early(self, optimizers: Iterable[Optimizer], values: Mapping[int, Tensor]) -> None:
        """Look into optimizers before their first step here. The result holds for one :meth:`follow`.

        Args:
            values: by ``id``, the values that parameters had with these masters, if they have changed since.
        """
        for optimizer in optimizers if self._has_half_precision else ():
            if optimizer not in self._found:
                self._found_early[optimizer] = _Masters()
                self._found_early[optimizer].find(optimizer, values)

    def pairs(self) -> list[tuple[Tensor, Tensor]]:
        """Return each parameter with its master weights, except where these are ambiguous."""
        found = self._found_early | self._found
        return [pair for optimizer, masters in found.items() for one in masters.places for pair in one.pairs(optimizer)]

    def check(self) -> None:
        """Raise UsageError if an exchange has changed weights whose master weights are ambiguous."""
        for optimizer, masters in (self._found_early | self._found).items():
            masters.check(optimizer)

    @torch.no_grad()
    def follow(self) -> None:
        """Copy the weights that an exchange has changed into their master weights."""
        self.check()
        for p, master in self.pairs():
            copy_to_master(p, master)
        self._found_early.clear()


def copy_to_master(p: Tensor, master: Tensor) -> None:
    """Elements that have not changed keep what rounding hides of them."""
    weights = p.to(master.device)
    master.copy_(torch.where(master.to(p.dtype) == weights, master, weights))


class _Masters:
    """The ``places`` where one optimizer has master weights."""

    def __init__(self) -> None:
        self.places: list[_Place] = []
        self._rivals: list[_Place] = []
        """Places that fit the same parameters equally well."""
        self._size_of_state = -1
        self._looks_left = 0

    def find(self, optimizer: Optimizer, values: Mapping[int, Tensor]) -> None:
        if len(optimizer.state) != self._size_of_state:
            self._size_of_state = len(optimizer.state)
            self._looks_left = _MAX_LOOKS
        if not self._looks_left:
            return
        halves = [p for group in optimizer.param_groups for p in group["params"] if p.dtype in HALF_PRECISION]
        if hasattr(optimizer, _NAME):
            self.places = _find_named(optimizer, halves)
            self._rivals = []
            self._looks_left = 0
            return
        samples = {id(p): sample(values.get(id(p), p)) for p in halves}
        fits = {one: fit for one in _list_places(optimizer, halves) if (fit := _measure(one, optimizer, samples))}
        self._choose(optimizer, fits)
        is_certain = not self._rivals and all(fits[one].has_low_bits for one in self.places)
        self._looks_left = 0 if is_certain else self._looks_left - 1

    def _choose(self, optimizer: Optimizer, fits: Mapping[_Place, _Fit]) -> None:
        """Among places that fit the same parameter, the best one wins."""
        owners = {place: {id(p) for p, _ in place.pairs(optimizer)} for place in fits}
        self.places = []
        self._rivals = []
        for place, fit in fits.items():
            others = [fits[other] for other in fits if other is not place and owners[other] & owners[place]]
            if all(other <= fit for other in others):
                (self._rivals if fit in others else self.places).append(place)

    def check(self, optimizer: Optimizer) -> None:
        if not all(_is_rounded(sample(p), sample(x)) for one in self._rivals for p, x in one.pairs(optimizer)):
            raise UsageError(
                f"{type(optimizer).__name__} has copies of its half-precision weights in "
                f"{' and '.join(repr(one.name) for one in self._rivals)}, and it is unclear which are the master "
                f'weights that must follow each exchange; set optimizer.{_NAME} = "NAME", or None if it has none'
            )


class _Key:
    """A key of an optimizer's state. ``load_state_dict()`` may have replaced its tensors, or rounded them."""

    def __init__(self, name: Any) -> None:
        self.name = name

    def pairs(self, optimizer: Optimizer) -> list[tuple[Tensor, Tensor]]:
        found = ((p, state.get(self.name)) for p, state in optimizer.state.items() if isinstance(state, dict))
        return [(p, x) for p, x in found if _could_be_master(x, p)]


class _Attribute:
    """The float32 tensors in one attribute of an optimizer."""

    def __init__(self, optimizer: Optimizer, name: str, parameters: Sequence[Tensor]) -> None:
        self.name = name
        self._parameters = parameters
        self._tensors = _tensors_in(vars(optimizer)[name], parameters)
        self._owners: dict[int, Tensor] = {}
        """For the index of each tensor with master weights, its parameter."""
        self.match(lambda *_: True)

    def match(self, fits: Callable[[Tensor, Tensor], bool]) -> None:
        """Give each parameter the first free tensor of its shape that ``fits``."""
        self._owners = {}
        free = dict(enumerate(self._tensors))
        for p in self._parameters:
            index = next((i for i, x in free.items() if _could_be_master(x, p) and fits(p, x)), None)
            if index is not None:
                self._owners[index] = p
                del free[index]

    def pairs(self, optimizer: Optimizer) -> list[tuple[Tensor, Tensor]]:
        """Return each parameter with its master weights. New tensors take the places of those with the same shapes."""
        present = _tensors_in(vars(optimizer).get(self.name), self._parameters)
        if [x.shape for x in present] == [x.shape for x in self._tensors]:
            self._tensors = present
        return [(p, self._tensors[index]) for index, p in self._owners.items()]


_Place = _Key | _Attribute


class _Fit(NamedTuple):
    """How well the tensors of a place fit their parameters. More is better.

    Attributes:
        close, nearest: the parameters that are a neighbor of their tensor, and the nearest one. Zeros do not count.
        has_low_bits: whether a tensor holds more than a copy of its parameter would.
    """

    close: int
    nearest: int
    has_low_bits: bool


def _list_places(optimizer: Optimizer, halves: Sequence[Tensor]) -> list[_Place]:
    keys = dict.fromkeys(key for p in halves for key in optimizer.state.get(p, {}) if key != key_of_weights(optimizer))
    names = [name for name in vars(optimizer) if halves and name not in ("state", "param_groups")]
    found: dict[frozenset[int], _Place] = {}  # (two names for the same memory are one place)
    places: list[_Place] = [*map(_Key, keys), *(_Attribute(optimizer, name, halves) for name in names)]
    for place in places:
        found.setdefault(frozenset(local_tensor(x).data_ptr() for _, x in place.pairs(optimizer)), place)
    return list(found.values())


def _find_named(optimizer: Optimizer, halves: Sequence[Tensor]) -> list[_Place]:
    name = getattr(optimizer, _NAME)
    if name is None or not halves:
        return []
    if _Key(name).pairs(optimizer) or not (optimizer.state or name in vars(optimizer)):
        return [_Key(name)]
    if name in vars(optimizer) and len((found := _Attribute(optimizer, name, halves)).pairs(optimizer)) == len(halves):
        return [found]
    raise UsageError(
        f"{type(optimizer).__name__} has no master weights in {name!r}; set optimizer.{_NAME} to a key of its state, "
        "or to an attribute with a float32 tensor for each half-precision parameter, in their order"
    )


def _measure(place: _Place, optimizer: Optimizer, samples: Mapping[int, Tensor]) -> _Fit | None:
    """Return None if the place has no master weights.

    Without low bits, all its tensors must fit: a copy of the initial weights fits each parameter that has not moved.
    """
    count = sum(id(p) in samples for p, _ in place.pairs(optimizer))
    if isinstance(place, _Attribute):
        place.match(lambda p, x: _is_rounded(samples[id(p)], sample(x)))
    pairs = [(samples[id(p)], sample(x)) for p, x in place.pairs(optimizer) if id(p) in samples]
    pairs = [pair for pair in pairs if _is_rounded(*pair)]
    nonzero = [(p, x) for p, x in pairs if p.any()]  # (a moment may be 0, too)
    has_low_bits = any((x.to(p.dtype) != x).any() for p, x in nonzero)
    if not (has_low_bits or 0 < len(pairs) == count) or (isinstance(place, _Key) and not nonzero):
        return None
    return _Fit(len(nonzero), sum(x.to(p.dtype).equal(p) for p, x in nonzero), has_low_bits)


def _tensors_in(attribute: Any, parameters: Sequence[Tensor]) -> list[Tensor]:
    """Return the float32 tensors, and the pieces of those that are as long as all parameters together."""
    tensors = [x for x in tree_leaves(attribute) if isinstance(x, Tensor) and x.dtype == torch.float32]
    sizes = [p.numel() for p in parameters]
    for flat in [x for x in tensors if x.shape == (sum(sizes),) and x.is_contiguous()]:
        tensors += [piece.view(p.shape) for piece, p in zip(flat.detach().split(sizes), parameters, strict=True)]
    return tensors


def _could_be_master(x: Any, p: Any) -> TypeGuard[Tensor]:
    if not (isinstance(x, Tensor) and isinstance(p, Tensor)) or inner_tensors(local_tensor(x)):  # (a quantized moment)
        return False
    return p.dtype in HALF_PRECISION and x.dtype in (torch.float32, p.dtype) and x.shape == p.shape


def sample(x: Tensor) -> Tensor:
    """Return some evenly spaced elements, in CPU memory."""
    flat = local_tensor(x).detach().reshape(-1)
    return flat[:: len(flat) // _COMPARED_NUMEL | 1].cpu()


def _is_rounded(p: Tensor, master: Tensor) -> bool:
    """Whether ``p`` is a neighbor of ``master`` in its dtype. Some optimizers round stochastically."""
    if (master.to(p.dtype) == master).all():
        return bool((p == master).all())
    limits = torch.finfo(p.dtype)
    return torch.allclose(p.float(), master.float(), rtol=limits.eps, atol=limits.tiny * limits.eps)
