"""What ``stretto join`` starts on each machine: ``python -m stretto.joined.machine LAUNCH``."""

from __future__ import annotations

import gc
import math
import os
import signal
import sys
import threading
import time
from pathlib import Path
from queue import SimpleQueue
from typing import Final

if __name__ == "__main__":
    gc.disable()  # Until main(). The imports leave little garbage, and looking for it would take a fifth of their time.
    for _number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):  # (the imports take seconds)
        signal.signal(_number, lambda *_: None)

import msgspec
import torch

from stretto.core.decoding import decode_json
from stretto.core.linux import usable_cores
from stretto.core.logging import logger
from stretto.core.signals import FOR_SCRIPTS
from stretto.core.user_messages import CommonWarning, report
from stretto.errors import DataError, StrettoError, TurnedAway, UsageError
from stretto.hooks.shared.first_steps import Mismatch
from stretto.joined.launch import Launch
from stretto.joined.local_runs import CHANGED
from stretto.joined.machine.adapter import Connection
from stretto.joined.machine.disk import ThisDisk
from stretto.joined.machine.driver import make_machine
from stretto.joined.machine.old_saves import mention_old_saves
from stretto.joined.machine.script import RunningScript
from stretto.joined.protocol.machine import Machine
from stretto.joined.protocol.start import CommandFailed, NotTheSavedTraining
from stretto.joined.same_command import describe_mismatch
from stretto.launch.hosts.run import display_name_of
from stretto.launch.hosts.run_folder import RUN_VARIABLE, RunFolder, replace_file
from stretto.launch.process_groups import adopt_orphans

_LEAVE_SECONDS: Final = 5.0
"""How long a stopped machine waits for the round in progress, after its command has ended."""
_BLAME_SECONDS: Final = 30.0
_STUCK_SECONDS: Final = 5.0
_POLL_SECONDS: Final = 0.1
_WARNING_POLL_SECONDS: Final = 0.25
_SAME_WARNING_SECONDS: Final = 2.0


class _Stop:
    """Passes SIGTERM and SIGINT on to the command. Rounds go on while it runs, since it may save after a step."""

    def __init__(self) -> None:
        self.rounds: Machine | None = None
        self.disk: ThisDisk | None = None
        self.exit_code = 0
        self._requests = SimpleQueue[int]()
        """A second signal may interrupt the handler, which would then wait forever for the lock of an ``Event``."""
        threading.Thread(target=self._watch, name="stretto stop", daemon=True).start()
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, self._handle)

    def _handle(self, number: int, _: object) -> None:
        self.exit_code = 128 + number
        if self.rounds is None or self.disk is None:
            sys.exit(self.exit_code)
        self.rounds.is_stopping = True
        self.disk.is_stopping = True
        self._requests.put(number)

    def _watch(self) -> None:
        self._requests.get()
        assert self.disk is not None
        self.disk.wait_for_copy()
        ended = None
        leaves_at = time.monotonic() + _LEAVE_SECONDS
        while time.monotonic() < leaves_at:  # (a command may have been starting when the signal came)
            if (script := self.disk.script) is not None and script is not ended:
                self._end(ended := script)
                leaves_at = time.monotonic() + _LEAVE_SECONDS
            time.sleep(_POLL_SECONDS)
        self.disk.close()
        os._exit(self.exit_code)

    def _end(self, script: RunningScript) -> None:
        script.terminate(self.exit_code - 128)
        stuck_at = time.monotonic() + _STUCK_SECONDS
        while not script.has_exited:
            time.sleep(_POLL_SECONDS)
            if self.exit_code == 128 + signal.SIGTERM and time.monotonic() > stuck_at:
                script.kill_if_stuck()


def _pass_on_warnings(folder: RunFolder, disk: ThisDisk) -> None:
    """Pass on SIGUSR1 and SIGUSR2, by which a scheduler warns a job of its end.

    The launcher notes each in the run's folder. One that this process gets too was sent to the whole job.
    """
    received_at = dict.fromkeys(map(int, FOR_SCRIPTS), -math.inf)

    def follow() -> None:
        while True:
            number = folder.pop_warning()
            time.sleep(_WARNING_POLL_SECONDS)
            if number and time.monotonic() > received_at[number] + _SAME_WARNING_SECONDS and (script := disk.script):
                script.warn(number)

    for number in FOR_SCRIPTS:
        signal.signal(number, lambda got, _: received_at.update({got: time.monotonic()}))
    threading.Thread(target=follow, name="stretto warnings", daemon=True).start()


def _open_gpu(index: int) -> torch.device:
    """Return this GPU. The driver takes its memory now, before the script looks how much is free.

    Raises:
        UsageError: there is no such GPU.
    """
    count = torch.accelerator.device_count() if torch.accelerator.is_available() else 0
    if index >= count:
        raise UsageError(
            f"--exchange-gpu {index}: the PyTorch of Stretto sees {count} GPUs on this machine; give a lower "
            "number, or leave the option out"
        )
    torch.accelerator.set_device_index(index)
    return torch.empty(1, device=torch.accelerator.current_accelerator()).device


def _let_failed_machine_exit_first(stop: _Stop, failure: CommandFailed) -> None:
    """Wait to be ended by the launcher, which shows the error of the first machine that exits."""
    if not stop.exit_code and failure.code - 128 not in (signal.SIGINT, signal.SIGTERM):  # (these end no run)
        stop.rounds = None
        time.sleep(_BLAME_SECONDS)
    report(CommonWarning(str(failure)))


def _report_mismatch(mismatch: Mismatch, launch: Launch, folder: RunFolder | None) -> None:
    """Tell the user, and the launcher, which may give the script a run of its own."""
    changed = msgspec.json.encode(mismatch.changed)
    if folder is not None:
        folder.write_note("changed", changed.decode())
    elif launch.saved_in:
        replace_file(Path(launch.saved_in, CHANGED), changed)
    name = Path(launch.saved_in).parent.name if folder is None else display_name_of(folder.name, launch.resumes)
    report(CommonWarning(describe_mismatch(mismatch, name)))


def main(launch: Launch) -> int:
    """Take part in the run that the environment describes, and return the exit code."""
    stop = _Stop()
    gc.freeze()  # (a collection of what PyTorch has imported would stall all machines for a fifth of a second)
    gc.enable()
    adopt_orphans(True)
    connection = Connection(launch.machines)
    if launch.threads is None:
        torch.set_num_threads(max(1, usable_cores() // 2))  # (the script trains during an exchange)
    mention_old_saves()
    failure_elsewhere = None
    folder = RunFolder(name, connection.label) if (name := os.environ.get(RUN_VARIABLE)) else None
    try:
        gpu = None if launch.exchange_gpu is None else _open_gpu(launch.exchange_gpu)
        stop.rounds, stop.disk = make_machine(connection, launch, gpu)
        if folder is not None:
            _pass_on_warnings(folder, stop.disk)
        code = stop.rounds.run()
    except NotTheSavedTraining as e:
        _report_mismatch(e.mismatch, launch, folder)
        code = e.exit_code
    except StrettoError as e:
        if isinstance(e, CommandFailed) and folder is not None and not (launch.resumes or folder.has_saved_state):
            folder.write_note("untrained", "yes")
        if isinstance(e, CommandFailed) and e.label != connection.label and not launch.is_invited:
            failure_elsewhere = e
        elif isinstance(e, (TurnedAway, DataError)):  # (these concern this machine, or its disk)
            logger.error(str(e))
        else:
            report(CommonWarning(str(e)))
        code = e.code if isinstance(e, CommandFailed) else e.exit_code
    finally:
        if stop.disk is not None:
            stop.disk.close()
    connection.leave()
    if failure_elsewhere is not None:
        _let_failed_machine_exit_first(stop, failure_elsewhere)
    return stop.exit_code if code is None else code


if __name__ == "__main__":
    try:
        sys.exit(main(decode_json(sys.argv[1], Launch)))
    except StrettoError as error:
        logger.error(str(error))
        sys.exit(error.exit_code)
