"""Checkpoints during training: when all agents save, what they save, and how a run resumes.

All agents must save the state of the same step. The clock of the first agent decides when: its request is sent along
with the gradients, so all agents see it in the same exchange round. All save when the next batch is drawn, after the
optimizer's and the scheduler's step. Each agent copies its part and continues, while a thread writes the copy.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any, Final

from stretto import checkpoint
from stretto.checkpoint.background_writer import BackgroundWriter
from stretto.checkpoint.manifest import create_part
from stretto.checkpoint.naming import CheckpointName, Keep, is_run_name
from stretto.checkpoint.retries import retried
from stretto.checkpoint.state_tree import flatten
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
        requested: whether a checkpoint was requested and is not saved yet.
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
        self._last_time = time.monotonic()
        self._last_step = -1
        self.requested = False

    def for_process(self, layout: str, process: tuple[int, int]) -> Saver:
        """Return a saver with the same options for one process of an agent."""
        return Saver(self._root, self._interval, self._keep, self._warn, layout, process)

    def is_due(self) -> bool:
        """Whether the interval since the last checkpoint is over."""
        return time.monotonic() - self._last_time >= self._interval

    def can_save_early(self) -> bool:
        """Whether this agent takes part in the run, and a tenth of the interval since the last checkpoint is over."""
        return bool(self._run) and time.monotonic() - self._last_time >= self._interval / 10

    def has_checkpoints(self) -> bool:
        """Whether any run has saved checkpoints at the location."""
        return bool(_existing_layouts(self._root))

    def choose_checkpoint(self) -> str:
        """Choose the name of this run and the checkpoint to resume from. Return both as one text, for all agents.

        Raises:
            DataError: there are checkpoints, but none can be read; or they belong to several trainings, or to agents
                with another layout.
        """
        storage = CheckpointStorage(self._location, warn=self._warn, other_locations=self._other_locations)
        found, skipped = storage.search()
        if found is None:
            self._check_unreadable(storage, skipped)
        else:
            self._check_other_trainings(storage, found.name)
        for name, reason in skipped.items():
            self._warn(f"the checkpoint of step {name.step} ({self._name}/{name}) is skipped: {reason}")
        if found is None and skipped:
            self._warn(f"no checkpoint at {self._name} was ever complete: training starts at step 0")
        others = sorted(_existing_layouts(self._root) - {self._layout}) if found is None else []
        if others:
            raise DataError(
                f"{redact(self._root)} has checkpoints of agents with {_layout_name(others[0])}, and this one has "
                f"{_layout_name(self._layout)}: choose another location, or convert the checkpoint with "
                "stretto.parallel.save() and load()"
            )
        newest = max((name.run for name in (*skipped, *([found.name] if found is not None else []))), default="")
        continues = found.name.run if found is not None else ""
        run = checkpoint.create_run_name(time.time(), secrets.randbits(32), after=newest, continues=continues)
        return f"{run} {found.name if found is not None else _NO_CHECKPOINT}"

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
        self.join_run(run, origin)
        CheckpointStorage(self._location, run=run).check_writable(part)
        return origin

    def record_origin(self, before: CheckpointName | None) -> None:
        """Record that this run continues from ``before``. Only the first agent calls it."""
        with suppress(DataError):  # (the writer tries again before the first checkpoint)
            CheckpointStorage(self._location, run=self._run).record_origin(before)

    def join_run(self, run: str, origin: CheckpointName | None = None) -> None:
        """Save under the name that the other agents use."""
        self._run = run
        storage = CheckpointStorage(
            self._location, run=run, keep=self._keep, warn=self._warn, other_locations=self._other_locations
        )
        self._writer = BackgroundWriter(storage, origin, self._interval)

    @property
    def failed(self) -> int:
        """The number of checkpoints of which this agent's part could not be written."""
        return self._writer.failed if self._writer is not None else 0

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
            checkpoint.check_tensors_match(found.metadata, flatten(wanted).metadata, under="models")
        except DataError as e:
            raise DataError(f"{self._name}/{name}: {e}") from None
        shared = checkpoint.unflatten(*storage.shared(found))
        own_states = [checkpoint.unflatten(*storage.own(found, i)) for i in range(part, name.parts, parts)]
        self._last_step = name.step
        for own in own_states:
            if not isinstance(own, dict) or not {"random", "codecs", "local"} <= own.keys():
                raise DataError(
                    "a part of the checkpoint does not contain its agent's own state; it may not have been written by "
                    "Stretto"
                )
        return shared, own_states

    def describe(self, name: CheckpointName, own_states: Sequence[dict[str, Any]]) -> str:
        """Describe a loaded checkpoint in a message: when it was saved, and where it is."""
        saved = own_states[0].get("saved") if own_states else None
        if not isinstance(saved, float):  # written by an older version
            return f"{self._name}/{name}"
        when, now = datetime.fromtimestamp(saved), datetime.now()
        day = "" if when.date() == now.date() else f"{when:%Y-%m-%d} "
        return f"of {day}{when:%H:%M}, {self._name}/{name}"

    def save(self, step: int, part: int, parts: int, tree: Any, own: dict[str, Any]) -> None:
        """Copy this agent's part of ``tree`` and its ``own`` state, and write them in the background."""
        self.requested, self._last_time = False, time.monotonic()
        if self._writer is not None and step > self._last_step:
            own_state = flatten({"random": random_state.capture(), "saved": time.time(), **own})
            self._writer.submit(create_part(step, part, parts, shared=flatten(tree), own=own_state))
            self._last_step = step

    def skip(self, step: int, reason: str) -> None:
        """Save nothing at this step, and warn."""
        self.requested, self._last_time = False, time.monotonic()
        self._warn(f"no checkpoint of step {step} is saved: {reason}")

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


@retried
def _existing_layouts(location: str) -> set[str]:
    """Return the layouts of the agents that saved there; "" stands for agents of one process."""
    found = CheckpointStorage(location).file_system.list_folder("")
    return {
        name if "=" in name else "" for name, size in found.items() if size < 0 and ("=" in name or is_run_name(name))
    }


def _layout_name(layout: str) -> str:
    return layout or "one process"
