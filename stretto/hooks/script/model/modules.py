"""The modules of a script, and what has changed in their own tensors."""

from __future__ import annotations

import gc
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Final
from weakref import WeakValueDictionary, finalize, ref

from torch import Tensor, nn

from ...shared.parts import fingerprint
from ...shared.torch_internals import (
    NormBase,
    has_storage,
    own_buffers,
    own_children,
    own_parameters,
    unsaved_buffer_names,
)
from .module_uses import ModuleUses, is_engine, is_trainable, outline

_MAX_COUNTS: Final = 50_000
"""A script may create its criterion anew for each batch."""
_WRAPPERS: Final = ("_orig_mod", "_fsdp_wrapped_module", "_checkpoint_wrapped_module")


class Contents:
    """The parameters and saved buffers of one module, without its children. They can still be read when it dies.

    Attributes:
        name, created_at: see :class:`Modules`, and the step after which it was created.
        is_of_set_up: whether the module existed when a training began. Later ones are mostly snapshots.
        belongs: whether its model belongs to the training. If not, it shows no parameters. It still shows the buffers
            that PyTorch has allocated, since a script may keep a queue in a module that it never calls.
    """

    def __init__(self, module: nn.Module, *, belongs: bool, name: str = "") -> None:
        self.name = name
        self.created_at = step_of_creation(name)
        self.belongs = belongs
        self.kind = type(module).__name__
        self.is_norm = isinstance(module, NormBase)
        self.is_table = isinstance(module, (nn.Embedding, nn.EmbeddingBag))
        self._parameters = _follow_parameters(module)
        self._buffers = own_buffers(module)
        self._unsaved = unsaved_buffer_names(module)
        self._at_start = {key: fingerprint(x) for key, x in self.buffers.items()}
        self._has_parameters = self.is_of_set_up = False

    @property
    def parameters(self) -> dict[str, Tensor]:
        return {key: p for key, p in self._parameters().items() if p is not None and self.belongs}

    @property
    def buffers(self) -> dict[str, Tensor]:
        saved = {key: x for key, x in self._buffers.items() if x is not None and key not in self._unsaved}
        return saved if self.belongs else {key: x for key, x in saved.items() if not _has_foreign_memory(x)}

    @property
    def unsaved_buffers(self) -> dict[str, Tensor]:
        """Those with ``persistent=False``."""
        return {key: x for key, x in self._buffers.items() if x is not None and key in self._unsaved and self.belongs}

    def list_all(self) -> Iterator[tuple[str, Tensor, bool]]:
        """Yield the key of each tensor, the tensor, and whether it is a parameter. Read only those that are shown."""
        yield from ((key, p, True) for key, p in self._parameters().items() if p is not None)
        yield from ((key, x, False) for key, x in self._buffers.items() if x is not None and key not in self._unsaved)

    def note_parameters(self) -> None:
        if self.belongs and not self._has_parameters:
            self._has_parameters = True
            self._at_start |= {key: fingerprint(x) for key, x in self.buffers.items() if key not in self._at_start}
            self._at_start |= {key: fingerprint(p) for key, p in self.parameters.items()}

    def has_changed(self, key: str, x: Tensor) -> bool:
        return fingerprint(x) not in ([], self._at_start.get(key))


class Modules:
    """The contents of the living modules that it has surveyed, in the order of their creation.

    Attributes:
        uses: tells which models belong to the training.
        orphans: the parameters that have outlived their modules, by ``id``.
        before_death, on_death: get the contents of a module that the script has dropped.

    A module's *name* is the same at each start of the script: its class, the step after which it was created, and
    its number among those.
    """

    def __init__(self, find_step: Callable[[], int] = int) -> None:
        self._find_step = find_step
        self._named = WeakValueDictionary[str, nn.Module]()
        self._counts = Counter[tuple[str, int]]()
        self.before_death: Callable[[Contents], None] = lambda _: None
        self._modules = WeakValueDictionary[int, nn.Module]()
        self._contents: dict[int, Contents] = {}
        self.uses = ModuleUses()
        self.orphans = WeakValueDictionary[int, Tensor]()
        self.on_death: Callable[[Contents], None] = lambda _: None

    def add(self, module: nn.Module) -> None:
        self._modules[id(module)] = module
        self.uses.on_module(module)
        kind = type(module).__name__
        step = self._find_step()
        if len(self._counts) > _MAX_COUNTS:
            self._counts = Counter(
                {key: count for key, count in self._counts.items() if key[0] != kind or key[1] == step}
            )
        self._counts[kind, step] += 1
        self._named[f"{kind}@{step}#{self._counts[kind, step]}"] = module

    def find(self, name: str) -> nn.Module | None:
        return self._named.get(name)

    def rename(self, by_name: Mapping[str, nn.Module]) -> None:
        """Let these modules stand for those that an earlier start of the script has created."""
        renamed = set(map(id, by_name.values()))
        for name in (name for name, module in self.list_named().items() if id(module) in renamed):
            del self._named[name]
        self._named.update(by_name)

    def has_dropped(self, name: str) -> bool:
        kind, step, number = re.split("[@#]", name)[-3:]
        return int(number) <= self._counts[kind, int(step)] and name not in self._named

    def list_named(self) -> dict[str, nn.Module]:
        return {one.key: module for one in self._named.valuerefs() if (module := one()) is not None}

    def __iter__(self) -> Iterator[Contents]:
        return iter(self._contents.copy().values())

    def survey_buffers(self) -> None:
        """Note the buffers of new modules. The first forward pass may fill them from this machine's data."""
        names = {id(module): name for name, module in self.list_named().items()}
        for module, belongs in self._classify():
            if id(module) in self._contents:
                self._contents[id(module)].belongs |= belongs
            else:
                self._contents[id(module)] = Contents(module, belongs=belongs, name=names.get(id(module), ""))
                finalize(module, self._forget, id(module)).atexit = False

    def _classify(self) -> list[tuple[nn.Module, bool]]:
        """Return each module outside of inference engines, and whether its model belongs to the training."""
        found = [(module, top) for _, module, top in self._find_paths() if not is_engine(top)]
        models: dict[int, tuple[nn.Module, list[nn.Module]]] = {}
        for module, top in found:
            models.setdefault(id(top), (top, []))[1].append(module)
        trained = {outline(module) for module, top in found if _is_trained_model(module, top)}
        belongs = {key: self.uses.belongs(top, modules, trained) for key, (top, modules) in models.items()}
        return [(module, belongs[id(top)]) for module, top in found]

    def survey(self, *, begins_training: bool) -> None:
        """Note all tensors of new modules."""
        if begins_training and self._modules:
            gc.collect()  # (modules that the script has dropped must be gone on all machines)
        self.survey_buffers()
        for contents in self:
            contents.note_parameters()
            contents.is_of_set_up |= begins_training

    def list_unreadable(self) -> list[Tensor]:
        """Return the tensors whose memory may be unmapped, as that of an inference engine is."""
        found: list[Tensor] = []
        for _, module, top in self._find_paths():
            if (contents := self._contents.get(id(module))) is None or not contents.belongs:
                tensors = (*own_parameters(module).values(), *own_buffers(module).values())
                found += [x for x in tensors if x is not None and (is_engine(top) or _has_foreign_memory(x))]
        return found

    def name_parameters(self) -> list[tuple[str, Tensor]]:
        """Return those that are safe to read, each once, with its path from the class of its outermost module.

        A teacher that the script calls only later is among them.
        """
        readable = {id(x) for one in self for _, x, _ in one.list_all() if one.belongs or not _has_foreign_memory(x)}
        found: dict[int, tuple[str, Tensor]] = {}
        for path, module, _ in self._find_paths():
            for name, p in own_parameters(module).items():
                if p is not None and id(p) in readable:
                    found.setdefault(id(p), (f"{path}.{name}", p))
        return list(found.values())

    def of_models_with(self, ids: set[int]) -> list[tuple[str, Contents]]:
        """Return the paths and contents of all modules in the models that have one of these parameters."""
        paths = list(self._find_paths())
        tops = {id(top) for _, module, top in paths if not ids.isdisjoint(map(id, own_parameters(module).values()))}
        return [(path, self._contents[id(m)]) for path, m, top in paths if id(top) in tops and id(m) in self._contents]

    def _find_paths(self) -> Iterator[tuple[str, nn.Module, nn.Module]]:
        """Yield the path of each module, the module, and its outermost one."""
        # Other threads may create modules meanwhile.
        modules = [module for one in self._modules.valuerefs() if (module := one()) is not None]
        parents = {id(child): (module, name) for module in modules for name, child in own_children(module).items()}
        for module in modules:
            top = module
            path = ""
            seen = set()
            while id(top) in parents and id(top) not in seen:
                seen.add(id(top))
                top, name = parents[id(top)]
                path = f".{name}{path}"
            yield f"{type(top).__name__}{path}", module, top

    def _forget(self, key: int) -> None:
        contents = self._contents.pop(key)
        self.orphans.update({id(p): p for p in contents.parameters.values()})
        self.before_death(contents)
        self.on_death(contents)


def step_of_creation(name: str) -> int:
    return int(name.rpartition("@")[2].partition("#")[0] or 0)


def _is_trained_model(module: nn.Module, top: nn.Module) -> bool:
    """A part with children counts too, such as an encoder. The class of a single layer says nothing."""
    return (module is top or bool(own_children(module))) and is_trainable(nn.Module.modules(module))


def _has_foreign_memory(x: Tensor) -> bool:
    return type(x) in (Tensor, nn.Parameter) and has_storage(x) and not x.untyped_storage().resizable()


def _follow_parameters(module: nn.Module) -> Callable[[], Mapping[str, Tensor | None]]:
    """Frozen weights that name their module, as those of bitsandbytes do, are not kept. It could never die."""
    parameters = own_parameters(module)
    living = ref(module)
    present = [p for p in parameters.values() if p is not None]
    if any(p.requires_grad for p in present) or not any(x is module for p in present for x in vars(p).values()):
        return lambda: parameters
    return lambda: {} if (found := living()) is None else own_parameters(found)


def unwrapped(path: str) -> str:
    """Return a tensor's name without the class of its outermost module, and without DDP and other wrappers."""
    return ".".join(word for word in path.split(".")[1:] if word not in _WRAPPERS).removeprefix("module.")
