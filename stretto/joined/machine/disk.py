"""The saved run and the output folder of a machine process."""

from __future__ import annotations

import os
import shlex
import threading
import time
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from stretto.core.logging import logger
from stretto.errors import DataError, UsageError
from stretto.joined.launch import Launch
from stretto.joined.machine.command import fill_in
from stretto.joined.machine.host import ThisHost
from stretto.joined.machine.model import Model
from stretto.joined.machine.output import OutputService
from stretto.joined.machine.saving import Saver
from stretto.joined.protocol.disk import Disk, Extras
from stretto.joined.protocol.gathering import gather
from stretto.joined.protocol.ports import Group
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.status import Status
from stretto.joined.saved_run import SavedRun, read_run
from stretto.launch.hosts.run_folder import RUN_VARIABLE, RunFolder, host_folders


class ThisDisk(Disk):
    """A machine of ``--local`` has no folder of a run, and saves nothing."""

    def __init__(self, launch: Launch, host: ThisHost, group: Group, model: Model) -> None:
        self._launch, self._host, self._group, self._model = launch, host, group, model
        self._folder = RunFolder(name, group.label) if (name := os.environ.get(RUN_VARIABLE)) else None
        self._saver = Saver(self._folder.saved_state, self._snapshot) if self._folder else None
        self._output = OutputService(group.label, self._served_folder, self._wait_for_step) if launch.output else None
        self._names: dict[str, str] = {}
        self._machine: int | None = None
        self._fetching: threading.Thread | None = None
        self._source, self._is_finished = 0, False

    def close(self) -> None:
        """Save a run that has no final model. Any thread may call it."""
        if self._output is not None:
            self._output.close()
        if self._saver is not None:
            self._saver.close(saves=not self._is_finished)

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
        saved, (names, buffers) = self._model.snapshot(state), self.extras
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
            return None
        if header.record.machines != self._launch.machines and not header.record.shares_steps:
            raise UsageError(
                f"the saved run has divided its epochs among {header.record.machines} machines, and continues only "
                "with that number. With --min-machines, fewer of them may begin"
            )
        self._machine = own.header.machine if own is not None else None
        self.adopt(Extras(header.names, header.buffers))
        self._say(f"the run continues from its saved state, after step {header.state.position:,}")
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
                saved, self._saver.former = read_run(path), path
                return saved
            except DataError as e:
                logger.warning(f"{e}. The run takes the state of another machine, if one has any")
        return None

    # The output folder

    def _folder_of(self, machine: int) -> Path:
        return Path(fill_in([self._launch.output], machine, self._launch.machines)[0]).expanduser()

    def _served_folder(self) -> Path | None:
        return None if self._host.script is None else self._folder_of(self._host.script.machine)

    def _wait_for_step(self) -> None:
        if (script := self._host.script) is not None:
            position = script.position
            while script.state in ("stepping", "ending") and script.position == position:
                time.sleep(0.005)

    def has_output(self, machine: int, leader: Status | None) -> bool:
        self._machine, record = machine, self._model.record
        if leader is not None:
            self._source = leader.label
        if self._fetching is None:
            if self._output is None or leader is None:
                return True
            if record.share_of(machine) != record.share_of(leader.machine or 0):
                logger.warning(f"machine {machine} gets no files, since all checkpoints are of other shares")
                return True
            logger.info(f"machine {machine} fetches the files of machine {leader.name} before its command starts")
            self._fetching = threading.Thread(target=self._fetch, args=(self._output, machine), daemon=True)
            self._fetching.start()
        self._fetching.join(0.01)
        self._fetching = self._fetching if self._fetching.is_alive() else None
        return self._fetching is None

    def _fetch(self, output: OutputService, machine: int) -> None:
        try:
            logger.info(f"the leader's files have come: {output.fetch(lambda: self._source, self._folder_of(machine))}")
        except OSError as e:
            logger.warning(f"machine {machine} starts without the leader's files ({e}). It still gets the weights")

    def deliver(self, final: Status, machine: int | None) -> None:
        self._is_finished, source = True, self._folder_of(final.machine or 0)
        if self._folder is not None:
            self._folder.write_note("result", str(source.absolute()) if final.label == self._group.label else "")
        if self._output is None:
            return
        has_files = any(source.glob("*"))  # (the copy for a replacement creates even a mistyped folder)
        if not gather(self._group, has_files, bool).get(final.label, True):
            raise DataError(
                f"the command of machine {final.name} has written nothing to {source}, the folder of --output; "
                f"look for the final model in {final.folder} on that machine"
            )
        if self._launch.is_invited:  # (otherwise the launcher fetches the folder, and says so)
            self._say(f"the files of the final model are in {source} on machine {final.name}")
        is_home = self._launch.is_home or (self._launch.gpus is not None and self._group.label == 0)
        if self._launch.is_invited and not any(gather(self._group, is_home, bool).values()):
            remote = shlex.quote(f"{final.host}:{final.folder / source}")
            logger.warning(
                f"the first machine is gone, so it gets no copy. Fetch the files, as with: scp -r {remote} ."
            )
        try:
            if is_home and final.label != self._group.label:
                if self._fetching is not None:
                    self._fetching.join()
                logger.info(self._output.fetch(lambda: final.label, self._folder_of(machine or 0)))
        except OSError as e:
            raise DataError(f"the files of machine {final.name} have not come ({e}); copy {source} from there") from e
        finally:
            gather(self._group, 0, int)  # (the others send or relay until then)
