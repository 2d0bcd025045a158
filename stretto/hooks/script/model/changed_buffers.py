"""The tensors that training changes although no optimizer holds them: buffers, moving averages, codebooks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from torch import Tensor
from torch.optim import Optimizer

from ...messages.rounds import StateTensor
from ...shared.checksum import checksum
from ...shared.dtypes import byte_view
from ...shared.parts import local_part, plain_parts
from ...shared.torch_internals import has_storage
from ..history.loop_tensors import MAY_BE_CACHE, OF_MODULE
from ..optimizers.states import kept_weights
from .modules import Contents, Modules
from .tensors import TrainedTensors

_MAX_UNSAVED_BYTES: Final = 1 << 20


class _Found(NamedTuple):
    tensor: Tensor
    has_changed: bool
    is_averaged: bool
    is_of_set_up: bool = True
    place: str = ""


class ChangedBuffers:
    """A tensor is named by the class of its module, its key, its form, and its number among those that are alike.

    So a wrapper such as DDP, which only one machine may have, changes no name. Trained tensors are counted too, since a
    script that lags may not train all of them yet. So are those of unused models, which another script may have called.
    """

    def __init__(self, modules: Modules, tensors: TrainedTensors) -> None:
        self._modules = modules
        self._tensors = tensors
        self._found: dict[str, _Found] = {}
        self._healed: set[str] = set()

    def describe(self, optimizers: Sequence[Optimizer]) -> list[StateTensor]:
        """Return those that have changed and are healthy. All can be read until :meth:`release`."""
        self._find(optimizers)
        healed = self._healed
        self._healed = set()
        return [
            StateTensor(name, str(x.dtype), x.nbytes, checksum(x), is_averaged and x.is_floating_point())
            for name, (x, has_changed, is_averaged, *_) in self._found.items()
            if has_changed and name not in healed and not x.isnan().any()
        ]

    def find_once(self, optimizers: Sequence[Optimizer]) -> None:
        """A script that is admitted at a full sync gets the others' tensors without having described its own."""
        if not self._found:
            self._find(optimizers)

    def list_all(self, optimizers: Sequence[Optimizer]) -> dict[str, Tensor]:
        self.find_once(optimizers)
        found = {name: one.tensor for key, one in self._found.items() for name in (key, one.place or key)}
        return found | self._list_unsaved()

    def list_unrepeatable(self, optimizers: Sequence[Optimizer]) -> dict[str, Tensor]:
        """Return those that a new start of the script would lack: the changed ones, and those of snapshots.

        They are named after their modules, since other models may have died by then. Version 0.3.0 has counted them.
        """
        self.find_once(optimizers)
        wanted = (pair for pair in self._found.items() if pair[1].has_changed or not pair[1].is_of_set_up)
        return {one.place or name: one.tensor for name, one in wanted} | self._list_unsaved()

    def _list_unsaved(self) -> dict[str, Tensor]:
        """Return the small buffers with ``persistent=False``. Most are caches, but some are statistics."""
        found = {}
        counts = Counter[str]()
        for one in self._modules:
            for key, x in one.unsaved_buffers.items():
                counts[label := f"{MAY_BE_CACHE}{one.kind}.{key}"] += 1
                if type(x) is Tensor and has_storage(x) and x.nbytes <= _MAX_UNSAVED_BYTES and x.is_contiguous():
                    found[f"{label} {x.dtype} {list(x.shape)} {counts[label]}"] = x
        return found

    def release(self) -> None:
        self._found = {}

    def write(self, memory: Tensor, offsets: Mapping[str, int]) -> None:
        for name, offset in offsets.items():
            x = self._found[name].tensor
            memory[offset : offset + x.nbytes].copy_(byte_view(x))

    def read(self, memory: Tensor, offsets: Mapping[str, int]) -> None:
        for name in offsets.keys() & self._found.keys():
            x = self._found[name].tensor
            x.copy_(memory[offsets[name] :][: x.nbytes].view(x.dtype).view(x.shape))
            self._healed.discard(name)

    def heal(self, optimizers: Sequence[Optimizer]) -> None:
        """Make them finite, so that the script can compute again. The end of the epoch brings those of the others."""
        self._find(optimizers)
        for name, (x, has_changed, *_) in self._found.items():
            if has_changed and x.is_floating_point() and x.itemsize > 1:
                neutral = float("running_var" in name)
                x.nan_to_num_(neutral, neutral, neutral)
                self._healed.add(name)

    def _find(self, optimizers: Sequence[Optimizer]) -> None:
        self._modules.survey(begins_training=False)
        names = {id(p): name for name, p in self._tensors.living.items()}
        kept = {names[id(p)]: _Found(x, True, True) for p, x in kept_weights(optimizers) if id(p) in names}
        self._found = {}
        counts = Counter[str]()
        exchanged = self._find_exchanged(list(self._modules))
        shown = {id(x) for one in self._modules for x in (*one.parameters.values(), *one.buffers.values())}
        followed = (shown | {id(one.tensor) for one in kept.values()}) - exchanged
        for label, one in (*kept.items(), *self._in_modules(followed)):
            for name, x in plain_parts(label, local_part(one.tensor)):
                form = f"{name} {x.dtype} {list(x.shape)}"
                counts[form] += 1
                is_averaged = one.is_averaged and name == label and x.itemsize > 1  # (not if it is quantized)
                if id(one.tensor) in followed:
                    place = one.place and f"{form}{OF_MODULE}{one.place}"
                    self._found[f"{form} {counts[form]}"] = one._replace(tensor=x, is_averaged=is_averaged, place=place)

    def _in_modules(self, followed: set[int]) -> Iterator[tuple[str, _Found]]:
        """Weights and the statistics of norms have a mean. The rows of a codebook or a queue may be in any order."""
        seen = set()
        for one in self._modules:
            for key, x, is_parameter in one.list_all():
                if id(x) not in seen:
                    seen.add(id(x))
                    has_changed = id(x) in followed and one.has_changed(key, x)
                    is_averaged = is_parameter or one.is_norm
                    yield f"{one.kind}.{key}", _Found(x, has_changed, is_averaged, one.is_of_set_up, one.name)

    def _find_exchanged(self, modules: Sequence[Contents]) -> set[int]:
        """Return the ``id`` of each trained tensor. If most are in no module, they are the modules' master weights."""
        trained = {id(p): p.numel() for p in self._tensors.living.values()}
        parameters = {id(p): p for one in modules for p in one.parameters.values()}
        in_modules = parameters.keys() | self._modules.orphans.keys()
        has_masters = 2 * sum(trained.get(key, 0) for key in in_modules) < sum(trained.values())
        return {*trained, *(key for key, p in parameters.items() if has_masters and p.requires_grad)}
