"""The launcher's loop over the output, messages and exits of its processes, and over its own signals."""

from __future__ import annotations

import contextlib
import os
import selectors
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from types import FrameType
from typing import Final, Self

from stretto.core.signals import FOR_SCRIPTS, do_nothing
from stretto.core.user_messages import PIPE_VARIABLE
from stretto.core.words import COMMAND_VARIABLE, Words
from stretto.launch.agent_process import ProcessRun
from stretto.launch.output import MessagePipe, Pipe, StopFilter, as_detail, read_message
from stretto.launch.process_groups import CleanupProcess
from stretto.launch.roles import Selection

_POLL_SECONDS: Final = 0.05
_HOLD_SECONDS: Final = 2.0
"""After this time the traceback of an agent that still runs is shown, since the script has caught the error and logged
it.
"""
_LINGER_SECONDS: Final = 2.0
"""How long other processes of an agent may run after its training process has exited."""

LineHandler = Callable[[str, bool], None]
"""Called with a line, and whether it is from standard error."""


class ProcessPoller:
    """All processes of a launch. A context manager; none is left when it ends.

    Args:
        show: called with every line, and whether it is from standard error.
        on_signal: called with the number when the launcher gets SIGINT or SIGTERM.
        keep_hidden: called with each line that is not shown.
    """

    def __init__(
        self, show: LineHandler, on_signal: Callable[[int], None], keep_hidden: Callable[[str], None] = lambda _: None
    ) -> None:
        self.show, self._keep_hidden = show, keep_hidden
        self.words = Words()
        """The words in which the messages of the processes are written."""
        self.hide_errors = False
        """Whether standard error is read but not shown, because all processes are being ended."""
        self.extra_hold_seconds = 0.0
        """How much longer than usual the traceback of a running process is held back."""
        self.stop_filter: StopFilter | None = None
        """Is set once the commands of ``stretto join`` have been asked to stop."""
        self._on_signal = on_signal
        self._runs: list[ProcessRun] = []
        self._shown_tracebacks: dict[str, ProcessRun] = {}
        self._stack = contextlib.ExitStack()

    def __enter__(self) -> Self:
        self._cleanup = self._stack.enter_context(CleanupProcess())
        self._selector = self._stack.enter_context(selectors.DefaultSelector())
        self._selector.register(self._stack.enter_context(_signal_socket()), selectors.EVENT_READ)
        return self

    def __exit__(self, *_: object) -> None:
        with self._stack:
            for run in list(self._runs):
                self.kill(run)

    @property
    def folder(self) -> Path:
        """A folder that is private to this launch, and removed with it."""
        return self._cleanup.folder

    def start(
        self,
        command: Sequence[str],
        environ: Mapping[str, str],
        *,
        prefix: str = "",
        piped: bool = True,
        guarded: bool = True,
        descriptors: Sequence[int] = (),
        selection: Selection | None = None,
    ) -> ProcessRun:
        """Start ``command``. Its lines are shown with ``prefix`` if ``piped``; see :meth:`CleanupProcess.start`."""
        messages = MessagePipe(self.folder / f"messages-{os.urandom(8).hex()}") if piped else None
        environ = {
            **environ,
            COMMAND_VARIABLE: "join" if self.words.is_joined else "run",
            PIPE_VARIABLE: str(messages.path) if messages else "",
        }
        if messages is not None:
            self._stack.callback(messages.close)  # (the command may fail to start)
        group = self._cleanup.start(command, environ, piped=piped, guarded=guarded, descriptors=descriptors)
        run = ProcessRun(group, prefix, time.monotonic(), selection, messages)
        self._runs.append(run)
        for pipe in run.pipes:
            self._selector.register(pipe.source, selectors.EVENT_READ, (run, pipe))
        return run

    def poll(self) -> list[ProcessRun]:
        """Wait briefly for events, and return the processes that have exited."""
        ready = self._selector.select(_POLL_SECONDS)
        for run in self._runs:
            self._follow_role(run)
        for key, _ in ready:
            if key.data is None:
                for number in os.read(key.fd, 64):
                    if number != signal.SIGCHLD:
                        self._on_signal(number)
            else:
                self._read_pipe(*key.data)
        ended = [run for run in self._runs if run.is_running and run.group.has_exited()]
        for run in ended:
            self._handle_exit(run)
        return ended

    def check_timeouts(self, now: float) -> None:
        """Show tracebacks and kill leftover processes whose time is over."""
        for run in list(self._runs):
            if run.is_running:
                since = run.held_traceback.held_since
                if not self.hide_errors and since is not None and now - since > _HOLD_SECONDS + self.extra_hold_seconds:
                    self.show_traceback(run)
            elif run.group.is_gone() or now - run.ended_at > _LINGER_SECONDS:
                self._read_remaining(run)
                if run.exit_code == 0 and not self.hide_errors:
                    self.show_traceback(run)
                self.kill(run)

    def show_traceback(self, run: ProcessRun) -> None:
        """Show the traceback that was held back; only its error, if another process has shown the same one."""
        lines = run.held_traceback.release()
        text = "\n".join(line.removeprefix(run.prefix) for line in lines)
        if lines and self._shown_tracebacks.setdefault(text, run) is not run:
            line = f"{run.prefix}{run.held_traceback.last_error()} (traceback as above)"
            lines = [as_detail(line) if self.words.is_joined else line]  # (a machine says that its command has failed)
        for line in lines:
            self.show(line, True)

    def kill(self, run: ProcessRun) -> None:
        """Kill what is left of the process group."""
        if run.is_gone:
            return
        run.group.send_signal(signal.SIGKILL)
        if run.is_running:
            run.set_exit_code(run.group.reap(), time.monotonic())
        run.group.reap_all()
        for line in run.held_traceback.lines:
            self._keep_hidden(line)
        run.is_gone = True
        self._runs.remove(run)
        self._cleanup.forget(run.group)
        for pipe in run.pipes:
            self._unregister(pipe)
            pipe.close()

    def _follow_role(self, run: ProcessRun) -> None:
        """A command that has failed has written all its lines."""
        if run.selection is None:
            return
        has_failed = run.selection.refresh()
        if run.machine is not None:
            run.set_prefix(f"{run.machine}| ")
        if has_failed and self.stop_filter is None:
            self._read_remaining(run)
            run.selection.recall()

    def _handle_exit(self, run: ProcessRun) -> None:
        code = run.group.reap()
        self._follow_role(run)
        self._read_remaining(run)
        run.set_exit_code(code, time.monotonic())

    def _read_pipe(self, run: ProcessRun, pipe: Pipe) -> None:
        lines = pipe.read()
        if pipe is run.messages and run.err is not None:  # (a message may be about the traceback before it)
            self._print(run, run.err, run.err.read())
        self._print(run, pipe, lines)
        if not pipe.open:
            self._unregister(pipe)

    def _read_remaining(self, run: ProcessRun) -> None:
        for pipe in run.pipes:
            if pipe.open:
                self._print(run, pipe, pipe.read_all())

    def _print(self, run: ProcessRun, pipe: Pipe, lines: list[str]) -> None:
        is_error = pipe is not run.out
        if pipe is run.messages:
            lines = [read_message(line, self.words, run.prefix) for line in lines]
        if is_error and self.stop_filter is not None:
            held = self.stop_filter.release(run.held_traceback, run.prefix)
            lines = [*held, *(self.stop_filter.mark(line, run.prefix) for line in lines)]
        elif is_error:
            lines = run.held_traceback.filter(lines, time.monotonic())
        for line in lines:
            if self.hide_errors and is_error:
                self._keep_hidden(line)
            elif run.selection is None or run.selection.passes(line, is_error, run.prefix):
                self.show(line, is_error)

    def _unregister(self, pipe: Pipe) -> None:
        if pipe.source in self._selector.get_map():
            self._selector.unregister(pipe.source)


@contextlib.contextmanager
def _signal_socket() -> Iterator[socket.socket]:
    """Handle SIGINT, SIGTERM and SIGCHLD, and yield a socket from which their numbers can be read. Python allows this
    only in the main thread.
    """
    read, write = socket.socketpair()
    write.setblocking(False)

    def handle(number: int, frame: FrameType | None) -> None:
        with contextlib.suppress(BlockingIOError):
            write.send(bytes([number]))

    with read, write:
        if threading.current_thread() is not threading.main_thread():
            yield read
            return
        before = {number: signal.signal(number, handle) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGCHLD)}
        before |= {number: signal.signal(number, do_nothing) for number in FOR_SCRIPTS}
        try:
            yield read
        finally:
            for number, old in before.items():
                signal.signal(number, old)
