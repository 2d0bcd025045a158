"""Checkpoints during training, as one agent sees them: where a run resumes, and the writing of its parts.

All agents save the state of the same step (:mod:`stretto.agent.saving.schedule`). Each agent copies its part and
continues, while a thread writes the copy.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from functools import cached_property
from typing import Any, Final

from stretto.checkpoint.background_writer import BackgroundWriter
from stretto.checkpoint.filesystem import LocalFolder
from stretto.checkpoint.manifest import OwnStates, Part, create_part
from stretto.checkpoint.naming import CheckpointName, Keep, create_run_name, is_run_name
from stretto.checkpoint.retries import StoreFailure, retried
from stretto.checkpoint.run_records import FOLDER_FILE, Lineage, has_origin, lineage_of
from stretto.checkpoint.state_tree import check_tensors_match, flatten_on_devices, flatten_with_frozen, unflatten
from stretto.checkpoint.storage import CheckpointStorage
from stretto.core import random_state
from stretto.core.redaction import redact
from stretto.errors import DataError

DEFAULT_INTERVAL: Final = 30.0
"""Seconds between two checkpoints."""
_NO_CHECKPOINT: Final = "-"


class Saver:
    """Saves one agent's part of each checkpoint, and finds the checkpoint to resume from.

    Args:
        location: a folder, or a URL that fsspec supports.
        interval: seconds between two checkpoints.
        keep: which checkpoints to keep.
        warn: called with messages about what could not be written or read.
        layout: how a model is distributed over the processes of an agent, such as ``"tensor=2"``; empty if the agent is
            one process. Each process saves its own checkpoints.
        process: the index of this process in its agent, and their number.

    Attributes:
        lineage: the runs that have led to this one.
    """

    def __init__(
        self,
        location: str,
        interval: float,
        keep: Keep,
        warn: Callable[[str], None],
        layout: str = "",
        process: tuple[int, int] = (0, 1),
    ) -> None:
        self._root, self._interval, self._keep, self._warn, self._layout = location, interval, keep, warn, layout
        index, count = process
        locations = [f"{location}/{layout}/{i}" for i in range(count)] if layout else [location]
        self._location, self._other_locations = locations[index], [*locations[:index], *locations[index + 1 :]]
        self._name = redact(self._location)
        self._writer: BackgroundWriter | None = None
        self._run = ""
        self._last_time, self._extra_seconds = time.monotonic(), 0.0
        self._last_step = -1
        self._last_parts: list[Part] = []
        self._folder_id = ""
        self._existing: list[CheckpointName] = []
        self.lineage: Lineage = {}

    def for_process(self, layout: str, process: tuple[int, int]) -> Saver:
        """Return a saver with the same options for one process of an agent."""
        return Saver(self._root, self._interval, self._keep, self._warn, layout, process)

    def is_due(self) -> bool:
        """Whether the interval since the last checkpoint is over."""
        return time.monotonic() - self._last_time >= self._interval + self._extra_seconds

    def can_save_early(self) -> bool:
        """Whether this agent takes part in the run, and a tenth of the interval since the last checkpoint is over."""
        return bool(self._run) and time.monotonic() - self._last_time >= self._interval / 10 + self._extra_seconds

    def restart_clock(self) -> None:
        """Let the next interval begin now."""
        self._last_time, self._extra_seconds = time.monotonic(), 0.0

    def extend_interval(self, seconds: float) -> bool:
        """Let the present interval last at least this long. Return whether that is longer than usual."""
        self._extra_seconds = max(self._extra_seconds, seconds - self._interval)
        return seconds > self._interval

    def has_checkpoints(self) -> bool:
        """Whether any run has saved checkpoints at the location."""
        return bool(_existing_layouts(self._root))

    @cached_property
    def folder(self) -> LocalFolder | None:
        """The location, if it is a folder. Other hosts may then have another one under the same name."""
        file_system = CheckpointStorage(self._location).file_system
        return file_system if isinstance(file_system, LocalFolder) else None

    def choose_checkpoint(self) -> str:
        """Choose the name of this run and the checkpoint to resume from. Return both as one text, for all agents.

        Raises:
            DataError: as :meth:`find_checkpoint`.
        """
        found, skipped = self.find_checkpoint()
        for name, reason in skipped.items():
            # (An agent that leaves before the others writes a part of a step that the others then save without it.)
            if found is None or (name.run, name.step) != (found.run, found.step):
                self._warn(f"the checkpoint of step {name.step} ({self._name}/{name}) is skipped: {reason}")
        if found is None and skipped:
            self._warn(f"no checkpoint at {self._name} was ever complete: training starts at step 0")
        continues = found.run if found is not None else ""
        newest = max([continues, *(name.run for name in skipped)])
        run = create_run_name(time.time(), secrets.randbits(32), after=newest, continues=continues)
        return f"{run} {found or _NO_CHECKPOINT}"

    def find_checkpoint(self) -> tuple[CheckpointName | None, dict[CheckpointName, str]]:
        """Return the newest checkpoint that is complete and undamaged, if any ever was; and why newer ones are skipped.

        Raises:
            StoreFailure: the location cannot be read.
            DataError: there are checkpoints, but all are damaged; or they belong to several trainings, or to agents
                with another layout.
        """
        storage = CheckpointStorage(self._location, warn=self._warn, other_locations=self._other_locations)
        try:
            found, skipped = storage.search()
        except StoreFailure as e:
            raise StoreFailure(f"{e}. No checkpoint is known to be damaged: start again when it can be read") from None
        if found is not None:
            self._check_other_trainings(storage, found.name)
            return found.name, skipped
        self._check_unreadable(storage, skipped)
        if others := sorted(_existing_layouts(self._root) - {self._layout}):
            raise DataError(
                f"{redact(self._root)} has checkpoints of agents with {_layout_name(others[0])}, and this one has "
                f"{_layout_name(self._layout)}: choose another location, or convert the checkpoint with "
                "stretto.parallel.save() and load()"
            )
        return None, skipped

    def _check_unreadable(self, storage: CheckpointStorage, skipped: Mapping[CheckpointName, str]) -> None:
        """Raise an error if unreadable checkpoints were complete once.

        Otherwise all agents failed while they wrote the first one, and training may start anew.
        """
        lost = {name: reason for name, reason in skipped.items() if storage.was_complete(name)}
        if lost:
            name, reason = next(iter(lost.items()))
            more = f" ({len(lost) - 1} more cannot be read either)" if len(lost) > 1 else ""
            raise DataError(
                f"no checkpoint at {self._name} can be read, so this run cannot resume. The newest, {name}: "
                f"{reason}{more}. Nothing there was changed: restore the files, or choose another location to start "
                "from the beginning"
            )

    def _check_other_trainings(self, storage: CheckpointStorage, found: CheckpointName) -> None:
        others = storage.other_trainings(found.run)
        if others:
            raise DataError(
                f"{self._name} has checkpoints of several trainings that ran at the same time: "
                f"{', '.join(sorted([found.run, *others]))}. Move the folders of all but one elsewhere to resume from "
                "that one, and use a location of its own for each training"
            )

    def start_run(self, choice: str, part: int) -> CheckpointName | None:
        """Begin to save under the chosen name.

        Args:
            choice: the text of :meth:`choose_checkpoint`.
            part: the number of this agent's part.

        Returns:
            The checkpoint to resume from, if there is one.

        Raises:
            DataError: this agent cannot write at the location.
        """
        run, name = choice.split(" ", 1)
        origin = None if name == _NO_CHECKPOINT else CheckpointName.parse(*name.split("/", 1))
        self.join_run(run, self.lineage_of(origin), origin)
        CheckpointStorage(self._location, run=run).check_writable(part)
        return origin

    def lineage_of(self, name: CheckpointName | None) -> Lineage:
        """Return the lineage of a run that continues from this checkpoint."""
        return lineage_of(CheckpointStorage(self._location).file_system, name)

    def record_origin(self, before: CheckpointName | None) -> None:
        """Record that this run continues from ``before``. Only the first agent calls it."""
        with suppress(DataError):  # (the writer tries again before the first checkpoint)
            CheckpointStorage(self._location, run=self._run).record_origin(before, self.lineage)

    def record_copy(self, name: CheckpointName, lineage: Lineage) -> None:
        """Another host is about to send this checkpoint. ``lineage``: :meth:`lineage_of` it there."""
        storage = CheckpointStorage(self._location, run=name.run)
        if not storage.has_origin():
            storage.record_origin(None, lineage)

    def join_run(self, run: str, lineage: Lineage, origin: CheckpointName | None = None) -> None:
        """Save under the name that the other agents use. ``origin``: what the run continues from, if that is known."""
        if run != self._run:  # (an agent that was cut off joins the same run again)
            self.close()
            self._run, self._folder_id, self.lineage, self._last_step = run, "", lineage, -1
            storage = CheckpointStorage(
                self._location, run=run, keep=self._keep, warn=self._warn, other_locations=self._other_locations
            )
            self._writer = BackgroundWriter(storage, origin, self._interval, lineage)

    def note_existing(self) -> None:
        """This agent is about to join others. Its folder may have checkpoints of a group that has trained apart."""
        with suppress(DataError):
            self._existing = CheckpointStorage(self._location).names() if self.folder is not None else []

    def return_to(self, step: int) -> None:
        """This agent has joined others after this step. If its group was ahead of them, it has dropped that work."""
        existing, self._existing = self._existing, []
        reached = max([self._last_step, *(name.step for name in existing if name.run == self._run)])
        self._last_step = min(self._last_step, step)
        if reached <= step or self._layout:  # (only the first process of a split model knows the step)
            return
        self.close()
        try:
            storage = CheckpointStorage(self._location)
            dropped = [name for name in storage.names() if name.run == self._run and step < name.step <= reached]
            for name in dropped:
                storage.file_system.rename(str(name), f"{name}.dropped-at-{step}")
        except DataError as e:
            self._warn(f"{self._name} may have checkpoints of work that the run has dropped, after step {step:,}: {e}")
            return
        if dropped:
            self._warn(
                f"the run continues after step {step:,}, so it does not use {self._name}/{dropped[0]} and other later "
                f"checkpoints. They stay there, and their names now end in .dropped-at-{step}"
            )

    def sees_run(self) -> bool:
        """Whether this agent, which has joined, sees what the others have written. All see a store with a URL."""
        with suppress(DataError):
            return self.folder is None or has_origin(self.folder, self._run)
        return False

    def identify_folder(self) -> str:
        """Return a text that is the same for all agents that share the location; "" if it cannot be written."""
        if not self._folder_id:
            try:
                self._folder_id = self.folder.claim(f"{self._run}/{FOLDER_FILE}") if self.folder else self._name
            except DataError as e:
                self._warn(f"this host keeps no copy of the checkpoint: {e}")
        return self._folder_id

    @property
    def is_writing(self) -> bool:
        """Whether this agent still writes its part of the previous checkpoint."""
        return self._writer is not None and self._writer.busy

    def warn_if_old(self) -> None:
        """Warn if no checkpoint has become complete for several intervals."""
        if self._writer is not None:
            self._writer.warn_if_old()

    @property
    def run(self) -> str:
        return self._run

    def load(self, name: CheckpointName, part: int, parts: int, wanted: Any) -> tuple[Any, list[Any]]:
        """Load a checkpoint.

        Args:
            part, parts: the number of this agent, and how many agents there are.
            wanted: a tree like the one that was saved, with the same models.

        Returns:
            The state that all agents shared, and agents' own states: this agent's, or, if the number of agents has
            changed, those that this agent takes over.

        Raises:
            DataError: it is damaged, or of another model; the message names the tensor.
        """
        storage = CheckpointStorage(self._location, warn=self._warn)
        found = storage.open(name)
        try:
            check_tensors_match(found.metadata, flatten_on_devices(wanted).metadata, under="models")
        except DataError as e:
            raise DataError(f"{self._name}/{name}: {e}") from None
        metadata, tensors = storage.shared(found)
        if parts == name.parts and not found.parts[part].is_asynchronous:
            metadata = bytes(found.parts[part].shared)  # (it has this agent's step count and schedulers)
        shared = unflatten(metadata, tensors)
        own_states = [unflatten(*storage.own(found, i)) for i in range(part, name.parts, parts)]
        self._last_step = name.step
        for own in own_states:
            if not isinstance(own, dict) or not {"random", "codecs", "local"} <= own.keys():
                raise DataError(
                    "a part of the checkpoint does not contain its agent's own state; it may not have been written by "
                    "Stretto"
                )
        return shared, own_states

    def on_loaded(self, step: int) -> None:
        """The run continues after this step. With another number of agents it may be before the checkpoint's."""
        self._last_step = min(self._last_step, step)

    def describe(self, name: CheckpointName, own_states: Sequence[dict[str, Any]]) -> str:
        """Describe a loaded checkpoint in a message: when it was saved, and where it is."""
        saved = own_states[0].get("saved") if own_states else None
        if not isinstance(saved, float):  # written by an older version
            return f"{self._name}/{name}"
        when, now = datetime.fromtimestamp(saved), datetime.now()
        day = "" if when.date() == now.date() else f"{when:%Y-%m-%d} "
        return f"of {day}{when:%H:%M}, {self._name}/{name}"

    def save(
        self,
        step: int,
        part: int,
        parts: int,
        tree: Any,
        own: dict[str, Any],
        *,
        last: bool = False,
        frozen: Mapping[int, int] | None = None,
        is_asynchronous: bool = False,
    ) -> None:
        """Copy this agent's part of ``tree`` and its ``own`` state, and write them in the background.

        Args:
            last: leave the writing to :meth:`finish`.
            frozen: a fingerprint of each tensor of ``tree`` that seldom changes, by its ``id``.
            is_asynchronous: see :class:`Part`.
        """
        if self._writer is None or not self.lacks(step):
            return
        (created,) = self._create_parts(step, [part], parts, tree, with_process_state(own), frozen or {})
        created = replace(created, is_asynchronous=is_asynchronous)
        if last:
            self._last_parts = [created.copy(frozen=False)]  # (the script does not run meanwhile)
        else:
            self._writer.submit(created)

    def save_all_parts(
        self, step: int, order: Sequence[int], tree: Any, own_states: OwnStates, frozen: Mapping[int, int]
    ) -> None:
        """The same for a whole checkpoint, whose ``own_states`` arrive in this order of the parts."""
        assert self._writer is not None
        self._writer.submit(*self._create_parts(step, order, len(order), tree, None, frozen), own_states=own_states)

    def lacks(self, step: int) -> bool:
        """Whether a checkpoint of this step would be newer than the last one."""
        return self._writer is not None and (step > self._last_step or self._writer.has_lost_checkpoint)

    def _create_parts(
        self, step: int, numbers: Sequence[int], count: int, tree: Any, own: Any, frozen: Mapping[int, int]
    ) -> list[Part]:
        (shared, frozen), self._last_step = flatten_with_frozen(tree, frozen), step
        return [create_part(step, i, count, shared=shared, own=flatten_on_devices(own), frozen=frozen) for i in numbers]

    def finish(self) -> None:
        """Write the last checkpoint of the run, or wait until it is written.

        Raises:
            DataError: it could not be written.
        """
        parts, self._last_parts = self._last_parts, []
        if self._writer is not None:
            self._writer.finish(*parts)

    def describe_last(self) -> str:
        """Finish writing, and describe the newest complete checkpoint in a message."""
        self.close()
        try:
            storage = CheckpointStorage(self._location, warn=lambda _: None, other_locations=self._other_locations)
            found = storage.latest(verify=False)
        except DataError as e:
            return f"the existing checkpoints cannot be listed: {e}"
        if found is None:
            return f"there is no checkpoint at {self._name}"
        return f"the last good checkpoint is of step {found.step}: {self._name}/{found.name}"

    def close(self) -> None:
        """Wait until the current checkpoint is written."""
        if self._writer is not None:
            self._writer.wait()


def with_process_state(own: dict[str, Any]) -> dict[str, Any]:
    """Return an agent's own state with the states of the random generators, and with the time."""
    return {"random": random_state.capture(), "saved": time.time(), **own}


@retried
def _existing_layouts(location: str) -> set[str]:
    """Return the layouts of the agents that saved there; "" stands for agents of one process."""
    found = CheckpointStorage(location).file_system.list_folder("")
    return {
        name if "=" in name else "" for name, size in found.items() if size < 0 and ("=" in name or is_run_name(name))
    }


def _layout_name(layout: str) -> str:
    return layout or "one process"
