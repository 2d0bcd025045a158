"""The rule for the run that the same command continues, wherever that has been saved.

It is one that was interrupted, that no job trains, and whose script is unchanged. Only the first steps show whether it
is the same training (:mod:`stretto.hooks.identity`). If it is not, the command tries the next run, or begins a new one.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from stretto.hooks.shared.first_steps import Mismatch
from stretto.joined.launch import Launch
from stretto.joined.launcher import find_changed_variables, say
from stretto.launch.hosts.run import Run, display_name_of
from stretto.launch.hosts.script_files import changed_files

_PATIENCE_SECONDS: Final = 180.0
"""How long a job waits for one that is writing its last backup, or that may give a run back."""


class OtherTraining(Exception):
    """The command has tried to continue the run with this launch, and has found that these inputs have changed."""

    def __init__(self, launch: Launch, changed: tuple[str, ...], exit_code: int) -> None:
        super().__init__()
        self.seed = launch.options.seed
        self.changed = changed
        self.exit_code = exit_code


@dataclass(frozen=True, slots=True, kw_only=True)
class Former:
    """An earlier run of this command. ``known`` is this machine's copy of it, if there is one."""

    name: str
    launch: Launch
    files: dict[str, str]
    is_stopped: bool
    is_finished: bool = False
    is_from_here: bool = True
    known: Run | None = None

    @property
    def display_name(self) -> str:
        return display_name_of(self.name, self.launch.resumes)


@dataclass(frozen=True, slots=True, order=True)
class Save:
    step: int
    run: str
    where: str
    used: dict[str, str] = field(default_factory=dict, compare=False)

    def __str__(self) -> str:
        return f"step {self.step:,} is saved {self.where}" if self.step else f"it has a saved state {self.where}"


class Choice:
    """Gets the earlier runs of a command, and chooses one.

    Args:
        files: the checksums of the script on its hosts.

    Attributes:
        remarks: why a new run would begin, the most important first.
        launch: that of the command, with the runs that are left to other jobs.
    """

    def __init__(self, launch: Launch, files: Mapping[str, str]) -> None:
        self.launch = launch
        self.remarks: list[str] = []
        self._files = files
        self._found: list[tuple[Former, Save]] = []

    def add_running(self, former: Former) -> None:
        self.remarks.insert(0, f"another job is training {former.display_name} with this command, so a new run begins")
        self._leave([former])

    def add_finished(self, former: Former) -> None:
        self.remarks.append(f"{former.display_name} has finished this command, so a new run begins")

    def add(self, former: Former, save: Save | None) -> bool:
        """Return whether the run may be continued by a job that does not ask for it, if only by another one."""
        if save is None:
            if not former.is_stopped:
                self.remarks.append(
                    f"{former.display_name} has left no saved step of this command, so a new run begins"
                )
            return False
        if former.is_stopped or (changed := self._find_edits(former, save)):
            fate = "was stopped" if former.is_stopped else f"was interrupted before a change of {changed}"
            self.remarks.append(_describe_new_run(former, fate, save))
            return False
        if self._is_other_training(former):
            self.remarks.insert(0, _describe_new_run(former, "is another training", save))
            self._leave([former])
        else:
            self._found.append((former, save))
        return True

    def choose(self) -> Former | None:
        """Prefer the run whose environment was most like this one, then one of this folder, then the furthest one."""
        if not self._found:
            return None
        former, save = max(self._found, key=_rank)
        hint = "To start anew, press Ctrl-C and repeat the command"
        say(f"{former.display_name} was interrupted, and continues: {save}. {hint}")
        if others := [other for other, _ in self._found if other is not former]:
            names = ", ".join(other.display_name for other in others)
            say(f"also interrupted, and left for another job or for --resume-from: {names}")
            self._leave(others)
        return former

    def _find_edits(self, former: Former, save: Save) -> str:
        on_host = {name for name, checksum in former.files.items() if self._files.get(name, checksum) != checksum}
        return ", ".join(sorted({*on_host, *changed_files(former.files), *changed_files(save.used)}))

    def _is_other_training(self, former: Former) -> bool:
        """The variables that have ruled out one run of a sweep also rule out the others in which they differ."""
        rejected = self.launch.rejected
        changed = find_changed_variables(former.launch)
        return former.launch.options.seed in rejected or any(map(changed.issuperset, rejected.values()))

    def _leave(self, runs: Iterable[Former]) -> None:
        seeds = {former.launch.options.seed for former in runs}
        self.launch = replace(self.launch, other_seeds=tuple(sorted(seeds.union(self.launch.other_seeds))))


def _rank(found: tuple[Former, Save]) -> tuple[int, bool, Save]:
    former, save = found
    return -len(find_changed_variables(former.launch)), former.is_from_here, save


def _describe_new_run(former: Former, fate: str, save: Save) -> str:
    return (
        f"{former.display_name} {fate}, and {save}. A new run begins. To continue that one instead, press Ctrl-C and "
        f"add --resume-from {former.display_name}"
    )


def describe_mismatch(mismatch: Mismatch, name: str) -> str:
    """Return the error of a script that is not the training which the run of this name has saved."""
    if not name:  # (--local 1 saves no run)
        return f"the restarted script does not begin as it did at first: {mismatch}. Check its seeds and its data"
    if mismatch.changed:
        return f"the script is not the training that {name} has saved: {mismatch}. That save is kept"
    return (
        f"the script does not begin as it did at the first start of {name}: {mismatch}. No variable or file that it "
        "has read explains that, so check its seeds and its data. The save is kept. To continue it anyway, add "
        f"--resume-from {name}. To begin anew, first run: stretto stop {name}"
    )


def wait_while(is_busy: Callable[[], bool], notice: str) -> None:
    """Wait for another job, but not for long."""
    deadline = time.monotonic() + _PATIENCE_SECONDS
    if is_busy():
        say(notice)
    while is_busy() and time.monotonic() < deadline:
        time.sleep(0.1)


def wait_for_first_steps(former: Former, is_starting: Callable[[], bool]) -> None:
    """Another job of a sweep may have taken this job's run, and is going to find that it is not its own."""
    if not find_changed_variables(former.launch):
        wait_while(is_starting, f"waiting to see whether the job that has taken {former.display_name} continues it")
