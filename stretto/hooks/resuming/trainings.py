"""Keeps the models of a script's finished trainings, such as a teacher or an earlier fold, for the code after them.

A training has ended once another optimizer makes its first step. By then the script may have dropped or overwritten
the model, so that is copied at the first sign of an end: its death, ``load_state_dict()``, more edits of the weights
than after any earlier step, or a new optimizer. A replay takes the copy after the same step and the same number of
edits, and computes all that follows, up to the next training.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final

import torch
from torch import Tensor

from ..files.processes import CommandProcess
from ..script.gradients.parameters import parameters_of
from ..script.model.modules import Contents, Modules
from ..script.rank import Rank
from ..shared import attachments
from ..shared.parts import fingerprint, local_part
from ..shared.torch_internals import count_writes, has_storage, without_subclasses
from ..shared.unrecorded import unrecorded
from .generators import States, get_states
from .tensor_attachments import read_attachment, write_attachment

Place = tuple[int, int]
"""A step, and the calls of optimizers in it."""
_ROUTINE_STEPS: Final = 16
"""A script that loads weights more often does so for its training."""
_MAX_EARLY_BYTES: Final = 4 << 30
"""A larger model is not copied before it is certain that another training follows."""
_MAX_REPLACED_BYTES: Final = 256 << 20
"""Of the trainings whose weights the next one has trained on, the earliest ones are dropped beyond that."""


class FinishedTrainings:
    """The ends of the trainings of one rank. Each has an attachment with the tensors, and one with all else.

    ``describe`` gets the place of an end, and returns the script's files and variables. ``list_copies`` returns
    the loop's copies of its weights.

    Attributes:
        edits: how many trained tensors the loop has written since its last update, as by a clamp.
    """

    def __init__(
        self,
        rank: Rank,
        modules: Modules,
        process: CommandProcess,
        describe: Callable[[Place], dict[str, Any]],
        list_copies: Callable[[], Mapping[str, Tensor]],
    ) -> None:
        self._list_copies = list_copies
        self._rank = rank
        self._modules = modules
        self._attachments = process.attachments
        self._watch = process.watch
        self._describe = describe
        self._last: tuple[Place, States, int] | None = None
        """The latest update, the generators after it, and the count of writes to the weights."""
        self.edits = 0
        self._most_edits: int | None = None
        """Those after any earlier step of this training."""
        self._at_end: States | None = None
        self._ending: dict[str, Any] | None = None
        self._copied_at = -_ROUTINE_STEPS
        self._copied: dict[str, list[int]] = {}
        self._known: dict[str, list[int]] = {}
        """The fingerprints of the models that an earlier end has."""
        self._ends: dict[Place, int] = {}
        """The size of each, if it may be dropped."""

    def _name(self, place: Place, part: str) -> str:
        return f"{attachments.TRAINING}-{self._rank.number}-{part}-{place[0]}-{place[1]}"

    @property
    def _unconfirmed(self) -> str:
        return f".ending-{self._rank.number}"

    def _count_writes(self) -> int:
        return sum(map(count_writes, self._rank.trained_tensors.values()))

    def begin_interval(self) -> None:
        """Call it after each update, also in a replay."""
        self._most_edits = None if self._last is None else max(self.edits, self._most_edits or 0)
        self.edits = 0

    # While the script trains

    def after_update(self, place: Place) -> None:
        self._last = place, get_states(with_devices=True), self._count_writes()
        self._ending = self._at_end = None

    def after_framework(self) -> None:
        """Its last evaluation has drawn random numbers too."""
        self._at_end = get_states(with_devices=True)

    def before_loading(self, module: torch.nn.Module) -> None:
        is_routine = self._last is not None and 0 < self._last[0][0] - self._copied_at < _ROUTINE_STEPS
        if not is_routine and not self._rank.trained_ids.isdisjoint(map(id, module.parameters())):
            self.copy_model(limit=_MAX_EARLY_BYTES)

    def before_edit(self) -> None:
        if self.edits == self._most_edits:
            self.copy_model(limit=_MAX_EARLY_BYTES)

    def on_death(self, contents: Contents) -> None:
        if self._ending is None and not self._rank.trained_ids.isdisjoint(map(id, contents.parameters.values())):
            self.copy_model([contents], _MAX_EARLY_BYTES)

    @unrecorded
    def copy_model(self, dying: Iterable[Contents] = (), limit: float = math.inf) -> None:
        """The training may have ended."""
        if self._ending is not None or self._last is None or os.getpid() != self._watch.pid:
            return
        place, generators, writes = self._last
        self._copied_at = place[0]
        self._ending = {"place": place, "generators": generators, "edits": self.edits, "is_exact": False}
        with without_subclasses(), torch.no_grad(), self._watch.paused(), suppress(OSError):
            self._attachments.remove(self._unconfirmed)
            found = {name: (x, fingerprint(x)) for name, x in self._list_tensors(place, dying).items()}
            new = {name: x for name, (x, marks) in found.items() if self._known.get(name) != marks}
            self._copied = {name: found[name][1] for name in new}
            self._ending |= self._describe(place) | {"size": sum(x.nbytes for x in new.values())}
            has_seen_all_edits = self._count_writes() <= writes + self.edits
            if self._ending["size"] <= limit and has_seen_all_edits:
                write_attachment(self._attachments, self._unconfirmed, new)
                self._ending["is_exact"] = self._ending["variables"] is not None

    def _list_tensors(self, place: Place, dying: Iterable[Contents] = (), *, is_all: bool = False) -> dict[str, Tensor]:
        trained = {id(x): (name, x) for name, x in self._rank.trained_tensors.items()}
        found = {**self._list_copies(), **dict(trained.values())}
        for one in (one for one in (*dying, *self._modules) if one.created_at < place[0]):
            for key, x in (one.parameters | one.buffers).items():
                if id(x) not in trained and (is_all or one.has_changed(key, x) or not one.is_of_set_up):
                    found[f"{one.name}.{key}"] = x
        return {name: part for name, x in found.items() if has_storage(part := local_part(x))}

    def begin_next(self, optimizer: torch.optim.Optimizer, variables: dict[str, Any] | None) -> None:
        """Another optimizer is about to make its first step. A framework has ended with these ``variables``."""
        self.copy_model()
        if (ending := self._ending) is None:
            return
        place = ending["place"]
        is_replaced = not self._rank.trained_ids.isdisjoint(map(id, parameters_of([optimizer])))
        self._known |= self._copied if ending["is_exact"] and not is_replaced else {}
        ending |= {"at end": self._at_end, "size": ending.get("size", 0) * is_replaced}
        ending |= {"variables": variables} if variables else {}
        with self._watch.paused(), suppress(OSError):  # (without these, a replay notices that it lacks the model)
            if ending["is_exact"]:
                self._attachments.rename(self._unconfirmed, self._name(place, "tensors"))
            write_attachment(self._attachments, self._name(place, "end"), ending)
            self._ends[place] = ending["size"]
            self._watch.end_training()
            self._drop_replaced()
        self._ending = self._last = None

    def _drop_replaced(self) -> None:
        replaced = [place for place, size in self._ends.items() if size]
        while replaced[1:] and sum(self._ends[place] for place in replaced) > _MAX_REPLACED_BYTES:
            del self._ends[place := replaced.pop(0)]
            for part in ("end", "tensors"):
                self._attachments.remove(self._name(place, part))

    # In a replay

    def foresee(self) -> None:
        names = self._attachments.list_names(self._name((0, 0), "end").removesuffix("0-0"))
        self._ends = dict.fromkeys(sorted((int(name.split("-")[-2]), int(name.split("-")[-1])) for name in names), 0)

    def find_next_end(self, step: int) -> int | None:
        """Return the last step of the finished training to which this step belongs."""
        return next((end for end, _ in self._ends if end >= step), None)

    def read(self, place: Place) -> dict[str, Any] | None:
        """Return what the training that ends here has left, if one does."""
        if place not in self._ends:
            return None
        with self._watch.paused():
            ending: dict[str, Any] = read_attachment(self._attachments, self._name(place, "end"))
        self._ends[place] = ending["size"]
        return ending

    @unrecorded
    def restore_tensors(self, place: Place) -> list[Tensor]:
        """Return the tensors that have got their values."""
        self._modules.survey(begins_training=False)
        with without_subclasses(), torch.no_grad(), self._watch.paused():
            own = self._list_tensors(place, is_all=True)
            saved = read_attachment(self._attachments, self._name(place, "tensors"), on_cpu=True) or {}
            saved = {name: x for name, x in saved.items() if name in own and own[name].shape == x.shape}
            for name, x in saved.items():
                with torch.inference_mode(own[name].is_inference()):
                    own[name].copy_(x)
        return [own[name] for name in saved]
