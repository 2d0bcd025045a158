"""Shows the output of an invited machine, and passes signals on to its supervisor. Training does not depend on it."""

from __future__ import annotations

import signal
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from stretto.core.signals import FOR_SCRIPTS
from stretto.errors import DataError, ScriptFailed
from stretto.joined.files.output_files import list_files, name_some
from stretto.joined.hosts.on_hosts import is_unfinished
from stretto.joined.launcher import SAVE_NOTICE, describe_stop, launch_of
from stretto.joined.result.places import folder_of
from stretto.joined.result.records import digest_listing, load_holding, load_ticket
from stretto.launch.display import Display
from stretto.launch.hosts.launcher import collect_signals, describe_outcome, forget_closed_terminal
from stretto.launch.hosts.run import Outcome, Run
from stretto.launch.hosts.run_folder import Line, RunFolder

SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, *FOR_SCRIPTS)
_POLL_SECONDS: Final = 0.1
_STOP_NOTICE: Final = (
    "stopping this machine; the command gets the signal (Ctrl-C again kills it). To continue later, add --resume"
)


class Terminal:
    """Follows the machine of this folder, from ``offset`` in its log."""

    def __init__(self, folder: RunFolder, offset: int, display: Display) -> None:
        self._folder = folder
        self._offset = offset
        self._display = display
        self._signal: int | None = None

    def follow(self, earlier: Sequence[int] = ()) -> int:
        """Return the exit code when this machine has ended its part, or when the terminal is closed.

        Args:
            earlier: the signals that have come since the supervisor was started.

        Raises:
            ScriptFailed: the run has failed, or the supervisor was killed.
        """
        with collect_signals(*SIGNALS) as received:
            received[:0] = earlier
            while self._folder.is_running and not self._folder.read_note("relays"):
                while received and received[0] == signal.SIGHUP and self._signal is not None:
                    received.pop(0)  # A scheduler may kill the rest of the job when this process has ended.
                    forget_closed_terminal()
                if received and received[0] in (signal.SIGHUP, signal.SIGQUIT):
                    forget_closed_terminal()
                    self._show("stretto: this machine trains on; see stretto status, logs, attach and stop")
                    return 128 + received[0]
                if received and received[0] in FOR_SCRIPTS:
                    self._folder.write_note("warning", str(received.pop(0)))
                elif received and self._folder.read_note("pid"):
                    self._stop(received.pop(0))
                self._show_new_lines()
                self._display.set_bar(self._folder.read_note("bar"))
                time.sleep(_POLL_SECONDS)
            self._show_new_lines()
            return self._exit_code(received)

    def _stop(self, number: int) -> None:
        if self._signal is None:
            self._signal = number
            self._folder.write_note("exit", str(128 + number))
            run = self._folder.load()
            self._show(f"stretto: {SAVE_NOTICE if run is not None and run.size == 1 else _STOP_NOTICE}")
        self._folder.signal_supervisor(number)

    def _exit_code(self, unsent: Sequence[int]) -> int:
        """A signal to the whole job ends a supervisor that is still starting, so it is among the ``unsent`` ones."""
        run = self._folder.load()
        if self._signal is not None and run is not None and run.size == 1 and is_unfinished(run):
            folders = (RunFolder(name, 0) for name in (run.name, *run.job.resumes))
            saved = next((folder.saved_state for folder in folders if folder.has_saved_state), None)
            self._show(f"stretto: {describe_stop(saved, needs_resume=self._signal == signal.SIGINT)}")
        if self._signal is not None:
            return 128 + self._signal
        if code := self._folder.read_note("exit"):
            return int(code)
        if run is None or run.outcome is None:
            if stops := [number for number in unsent if number in (signal.SIGINT, signal.SIGTERM)]:
                self._folder.write_note("exit", str(128 + stops[0]))
                return 128 + stops[0]
            raise ScriptFailed("Stretto has ended on this machine before the run; the same command returns to the run")
        if run.outcome.kind != "finished":
            self._show(f"stretto: {run.display_name} {describe_outcome(run)}")
        elif missing := describe_missing_result(run, self._folder):
            self._show(f"stretto: {missing}")
            return DataError.exit_code
        elif load_holding(self._folder) is None:
            self._show(f"stretto: {run.display_name} {describe_outcome(run)}")  # (it has missed the last lines)
        return run.outcome.exit_code

    def _show_new_lines(self) -> None:
        is_last = False
        while not is_last:
            lines, self._offset, is_last = self._folder.read("output.log", self._offset)
            for line in map(Line.parse, lines):
                self._show(line.text, line.kind)

    def _show(self, text: str, kind: str = "err") -> None:
        with suppress(OSError):  # (a closed terminal)
            self._display.show_kind(kind, text)


def describe_missing_result(run: Run, folder: RunFolder) -> str:
    """Return what the user must do if a run's result is neither here nor on its first machine; else nothing."""
    launch, outcome = launch_of(run), run.outcome
    if outcome is None or outcome.first_host is None or _has_result(run, folder, outcome):
        return ""
    if not launch.is_home and (outcome.is_delivered or not launch.output):
        return ""
    holder = run.hosts[outcome.first_host]
    start = f"{run.display_name} {describe_outcome(run)}"
    if launch.is_home and (missing := load_ticket(run.name).missing):
        return f"{start}. {launch.output} lacks {name_some(missing)}; look on the machine that has led the run"
    who = "This machine got no copy" if launch.is_home else "Neither this machine nor the first one got a copy"
    what = f"{launch.output} is out of date" if launch.output else "its files are out of date unless both share them"
    return f"{start}. {who}, so {what}. Before you release {holder.name}, copy the output in {holder.folder}"


def _has_result(run: Run, folder: RunFolder, outcome: Outcome) -> bool:
    """Without ``--output`` nothing is copied, and a machine that has seen the end has said where the files are."""
    launch, holding, ticket = launch_of(run), load_holding(folder), load_ticket(run.name)
    if launch.is_home and ticket.fetched is not None:
        return not ticket.missing
    if run.index_of(folder.read_note("identity")) == outcome.first_host or (holding is not None and holding.has_model):
        return True
    if not launch.output:
        return holding is not None
    return digest_listing(list_files(folder_of(launch, int(folder.path.name)))) == outcome.files  # (a shared folder)
