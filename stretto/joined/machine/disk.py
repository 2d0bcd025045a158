"""The saved run and the final weights of a machine process."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Sequence
from pathlib import Path

from msgspec.structs import replace

from stretto.core.logging import logger
from stretto.errors import DataError, UsageError
from stretto.joined.launch import Launch
from stretto.joined.machine.host import ThisHost
from stretto.joined.machine.model import Model
from stretto.joined.machine.result import MachineResult
from stretto.joined.machine.saving import Saver
from stretto.joined.protocol.attendance import reach
from stretto.joined.protocol.disk import Disk, Extras
from stretto.joined.protocol.gathering import gather
from stretto.joined.protocol.ports import Group
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.status import Status
from stretto.joined.saved_run import SavedRun, read_run, write_run
from stretto.launch.hosts.launcher import new_name
from stretto.launch.hosts.run import Job
from stretto.launch.hosts.run_folder import RUN_VARIABLE, RunFolder, host_folders, remove_old_weights


class ThisDisk(Disk):
    """A machine of ``--local`` has no folder of a run, and saves only final weights that its script has not."""

    def __init__(self, launch: Launch, host: ThisHost, group: Group, model: Model) -> None:
        self._launch = launch
        self._host = host
        self._group = group
        self._model = model
        self._folder = RunFolder(name, group.label) if (name := os.environ.get(RUN_VARIABLE)) else None
        self._saver = Saver(self._folder.saved_state, self._snapshot) if self._folder else None
        self._result = MachineResult(launch, host, group, self._folder, self._say)
        self._names: dict[str, str] = {}
        self._machine: int | None = None
        self._kept_as = ""
        """The name of the run, once its final weights are on the disk."""

    def close(self) -> None:
        """Save the run, unless its final weights are saved. Any thread may call it."""
        self._result.close()
        if self._saver is not None:
            self._saver.close(saves=not self._kept_as)

    def _say(self, text: str) -> None:
        if self._host.speaks_for_all or self._group.labels[0] == self._group.label:
            logger.info(text)

    # The saved run

    @property
    def extras(self) -> Extras:
        script = self._host.script
        return Extras(self._names | (script.names if script is not None else {}), self._host.buffers)

    def adopt(self, extras: Extras) -> None:
        self._names, self._host.saved_buffers = extras
        if self._host.script is not None:
            self._host.script.buffers = extras.buffers

    def advance(self, change: Callable[[], RunState]) -> RunState:
        return change() if self._saver is None else self._saver.advance(change)

    def _snapshot(self, state: RunState) -> SavedRun | None:
        if self._model.is_growing:
            return None
        saved = self._model.snapshot(state)
        (names, buffers) = self.extras
        header = replace(saved.header, machine=self._machine, names=names, buffers=buffers)
        return SavedRun(header, saved.tensors)

    def restore(self) -> tuple[RunState, int | None] | None:
        paths = self._find_saved()
        own = self._read_first(paths)
        header = self._model.restore(self._group, own)
        if header is None:
            if any(gather(self._group, bool(paths), bool).values()):
                raise DataError(
                    "no machine can read its saved state of this run. If an absent machine has one, start all machines "
                    "with --resume. To start anew, or from the script's own checkpoint, repeat the command without it"
                )
            if self._launch.resumes:
                raise UsageError(f"no machine has a saved state of {self._launch.resumes[0]}; leave --resume out")
            self._result.begin()
            return None
        if header.config.machines != self._launch.machines and not header.config.shares_steps:
            raise UsageError(
                f"the saved run has divided its epochs among {header.config.machines} machines, and continues only "
                "with that number. With --min-machines, fewer of them may begin"
            )
        self._machine = own.header.machine if own is not None else None
        self.adopt(Extras(header.names, header.buffers))
        self._say(f"the run continues from its saved state, after step {header.state.global_step:,}")
        return self.advance(lambda: header.state), self._machine

    def _find_saved(self) -> list[Path]:
        if self._folder is None:
            return []
        folders = [self._folder]
        for name in self._launch.resumes:
            folders += [RunFolder(name, self._group.label), *reversed(host_folders(name).values())]
        return list(dict.fromkeys(folder.saved_state for folder in folders if folder.has_saved_state))

    def _read_first(self, paths: list[Path]) -> SavedRun | None:
        for path in paths:
            assert self._saver is not None
            try:
                saved = read_run(path)
                self._saver.former = path
                return saved
            except DataError as e:
                logger.warning(f"{e}. The run takes the state of another machine, if one has any")
        return None

    # The result

    def has_output(self, machine: int, leader: Status | None) -> bool:
        self._machine = machine
        if self._folder is not None:
            self._folder.forget_result()  # (all machines may have failed at the very end)
        return self._result.is_ready(machine, leader, self._model.config)

    def deliver(self, holders: Sequence[Status], machine: int | None, state: RunState) -> bool:
        if self._folder is not None:
            self._keep_final(self._folder, state)
        weights = sum(math.prod(slot.shape) for slot in self._model.slots)
        is_saved = self._result.deliver(holders, machine, weights, lambda: self._offer_final(state))
        if self._launch.output and not is_saved and (last := reach(holders[0], state)) > state.global_step:
            self._say(f"the final weights are those after step {state.global_step:,} of {last:,}, the last shared ones")
        return is_saved and self._launch.gpus is None and not self._launch.is_invited

    def _keep_final(self, folder: RunFolder, state: RunState) -> None:
        if (saved := self._snapshot(state)) is None:
            return
        try:
            folder.create()
            write_run(folder.final_weights, saved.without_momentum())
            self._kept_as = folder.name
        except OSError as e:
            logger.warning(f"this machine cannot keep the final weights in {folder.path} ({e.strerror})")

    def _offer_final(self, state: RunState) -> str:
        if self._folder is None and self._group.labels[0] == self._group.label:
            remove_old_weights()
            self._keep_final(RunFolder(new_name(Job(script="", command=self._launch.command)), None), state)
        if self._folder is not None and not self._kept_as:
            return "To keep the final weights, run stretto weights on another machine"
        return f"To keep the final weights, run: stretto weights FILE {self._kept_as}".rstrip()
