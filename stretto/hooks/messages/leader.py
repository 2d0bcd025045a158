"""The messages by which the leader's decisions and values reach the other scripts.

A script that needs the others sends a :class:`Question`, and waits for an :class:`Answer`. An ordinary step has none.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field, replace
from typing import Final

from ..encoding import Message

# The actions that the protocol must understand. An adapter may name others, such as a save.
ROWS: Final = "rows of a batch"
"""The topic of a gather that only some scripts may make, before they come to the place of the others."""
STOP: Final = "stop"
RETRY: Final = "retry"
ENDING: Final = "end of training"
"""Begins the topic under which the run keeps the last state of a training. The step ends it."""
EVALUATING: Final = "evaluation"
"""Begins the topics under which the scripts divide an evaluation."""
SAVING: Final = "saving in a dry run"
"""Begins the topic of the question that ends a dry run."""
OFFSET: Final = "offset of training"
"""The same for what a later training adds to its framework's step, to get that of the run."""
MAX_RECORD_BYTES: Final = 32_000_000


def step_of_ending(topic: str) -> int:
    return int(topic.rpartition(" ")[2])


@dataclass(frozen=True)
class Decision(Message):
    """All scripts take this action after this step of their ``training``, which counts from 1.

    Attributes:
        batch_size: of a retry, the one that was too large.
    """

    action: str
    training: int
    global_step: int
    batch_size: int = 0

    def at(self, step: int) -> Decision:
        return replace(self, global_step=step)


@dataclass(frozen=True)
class Briefing(Message):
    """What a script knows of the run. It gets one at its start, and a new one whenever it waits anyway.

    Attributes:
        leads: whether its machine is the leader.
        decisions: those that lie ahead, and the earlier stops and retries, which a restarted script must repeat.
        has_begun: whether the run has trained.
        endings: the topics of the trainings that have ended.
        offsets: by topic, those of the later trainings that have begun.
        history_step: in a resume, the step of the saved state, if its history has what a checkpoint lacks.
        is_alone, is_undivided: see :class:`~stretto.hooks.step.training.ScriptTraining`. They count only at the start.
        sum_plan: the number with which its plan for all-reduces goes on; 0 if it does not.
    """

    leads: bool = True
    decisions: tuple[Decision, ...] = ()
    has_begun: bool = False
    endings: tuple[str, ...] = ()
    offsets: dict[str, int] = field(default_factory=dict)
    history_step: int | None = None
    is_alone: bool = False
    is_undivided: bool = False
    sum_plan: int = 0


@dataclass(frozen=True, kw_only=True)
class Question(Message):
    """A script wants to take some actions, or else needs the leader's value.

    Attributes:
        topic: equal in scripts that are at the same place.
        ranks: how many ranks of the script ask.
        wishes: what its own callbacks have decided.
        value: its own, as JSON. None if only the leader is to make one.
        parts: instead, a text from each rank, for all scripts with this topic.
        is_kept: whether the run keeps the value, for scripts that come to this place later.
        is_patient: whether the leader may take long without a sign of life, as outside a training.
    """

    topic: str
    global_step: int
    rank: int = 0
    ranks: int = 1
    wishes: tuple[Decision, ...] = ()
    value: str | None = None
    parts: tuple[str, ...] = ()
    is_kept: bool = False
    is_patient: bool = False

    @property
    def actions(self) -> frozenset[str]:
        return frozenset(wish.action for wish in self.wishes)

    @property
    def is_task(self) -> bool:
        return self.value is None and not self.wishes


@dataclass(frozen=True, kw_only=True)
class Answer(Message):
    """Go on.

    Attributes:
        actions: take these now.
        value: the leader's; None if it has none for this topic.
        parts: by machine, those of all active scripts that have asked with this topic.
        needs_sync: before a retry, come to the sync point at which the others wait.
    """

    actions: frozenset[str] = frozenset()
    value: str | None = None
    parts: dict[int, tuple[str, ...]] = field(default_factory=dict)
    needs_sync: bool = False
    briefing: Briefing | None = None


@dataclass(frozen=True)
class Interrupt(Message):
    """Leave the all-reduce, and begin the training again."""


@dataclass(frozen=True)
class RecordPiece(Message):
    """What a plain loop has read before the sync point of a step. ``hooks/past/record.py`` packs it.

    Attributes:
        last: the position of its last interval.
        ranks: the packed intervals of each rank.
    """

    last: int
    global_step: int
    ranks: tuple[str, ...]

    @property
    def nbytes(self) -> int:
        """Its size in a saved run, with the names of its fields."""
        return 64 + sum(map(len, self.ranks))


@dataclass(frozen=True)
class CallbackFile(Message):
    """A file that a callback has saved on this ``machine``.

    Attributes:
        root: the index of the folder to which ``name`` is relative. None if it lies elsewhere, and cannot be copied.
        modified: in nanoseconds, by that machine's clock.
    """

    root: int | None
    name: str
    digest: str
    machine: int
    modified: int


@dataclass(frozen=True, kw_only=True)
class OwnHistory(Message):
    """What a script remembers outside its framework.

    Attributes:
        is_in_step: whether the sync point was in the optimizer step, and so before the step of any scheduler.
        callbacks, schedules: the attributes of its callbacks, and of its schedulers and parameter groups, as JSON.
        roots: the folders from which its callbacks' files are copied. An empty text stands for none.
        shuffle: with shared steps, its order of samples and its global generators, as JSON.
        appended: JSON with the ``logs`` inside ``--output``. A run that version 0.3.0 has saved has their ``sizes``.
    """

    is_in_step: bool
    callbacks: str
    schedules: str
    roots: tuple[str, ...] = ()
    files: tuple[CallbackFile, ...] = ()
    shuffle: str = ""
    appended: str = ""

    @property
    def exceeds_checkpoint(self) -> bool:
        """Whether the callbacks have files or state that a framework's checkpoint does not restore."""
        callbacks = json.loads(self.callbacks).values()
        return bool(self.files) or any(one["changed"] and not one.get("is_in_checkpoints") for one in callbacks)


@dataclass(frozen=True, kw_only=True)
class TrainingHistory(Message):
    """What a script remembers at the sync point of a step. One that catches up gets the leader's.

    Attributes:
        state: its framework's best checkpoint, patience of early stopping and the like, as JSON. Empty in other loops.
        logs: its entries as JSON, from the index ``first_log`` on.
        folders: in which it saves checkpoints.
        checkpoints, removed: those that are there, and those that it has deleted; each with the index of its folder.
            The best ones count as being there, also if they have yet to come from another machine.
        needed: if it keeps all checkpoints, the names of those that it needs beside the newest one.
        own: None in a saved run that lacks it.
    """

    training: int
    global_step: int
    state: str
    first_log: int = 0
    logs: tuple[str, ...] = ()
    folders: tuple[str, ...] = ()
    checkpoints: frozenset[tuple[int, str]] = frozenset()
    removed: frozenset[tuple[int, str]] = frozenset()
    needed: frozenset[str] | None = None
    own: OwnHistory | None = None
