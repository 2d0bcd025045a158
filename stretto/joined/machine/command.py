"""Starts and ends the user's command."""

from __future__ import annotations

import math
import os
import signal
import socket
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, Final

import psutil

from stretto.core.command_secrets import hide_secrets
from stretto.core.linux import handles_signal, ignores_signal
from stretto.core.logging import logger
from stretto.core.signals import SENT_TO_ALL
from stretto.core.user_messages import PIPE_VARIABLE
from stretto.errors import UsageError
from stretto.hooks.encoding import encode
from stretto.hooks.messages.rounds import ENDS_WORKERS
from stretto.hooks.settings import VARIABLE, Settings
from stretto.joined.launch import Launch
from stretto.joined.machine.escapes import EscapeSearch, check_no_container
from stretto.launch.hosts.programs import program_path, terminal_environment
from stretto.launch.hosts.run_folder import RUN_VARIABLE, THREADS_VARIABLE
from stretto.launch.libraries import with_user_libraries

_STARTUP: Final = Path(__file__).parents[2] / "hooks" / "intercept" / "startup"
_KILL_SECONDS: Final = 10.0
_ORPHAN_SECONDS: Final = 30.0
"""How long the processes of a shell script may outlive it, if a signal from elsewhere has ended that."""
_STDERR: Final = 2
_CLEARING_OPTIONS: Final = ("-", "-i", "--ignore-environment")


def fill_in(command: Sequence[str], machine: int, machines: int) -> list[str]:
    """Replace the placeholders. Other braces stay, as in arguments that are JSON.

    >>> fill_in(["--shard={machine}/{machines}", '{"a": 1}'], 1, 3)
    ['--shard=1/3', '{"a": 1}']
    """
    return [word.replace("{machine}", str(machine)).replace("{machines}", str(machines)) for word in command]


def names_machine(command: Sequence[str]) -> bool:
    """Return whether the command differs by machine, so that each can write its own files."""
    return any("{machine}" in word for word in command)


def _with_hooks(path: str | None) -> str:
    return os.pathsep.join(filter(None, (str(_STARTUP), path)))


def _keep_hooks(command: Sequence[str]) -> list[str]:
    """Add the hooks to a ``PYTHONPATH`` that the command sets with ``env``."""
    words = list(command)
    is_for_env = False
    for at, word in enumerate(command):
        if is_for_env and word.startswith("PYTHONPATH="):
            words[at] = f"PYTHONPATH={_with_hooks(word.partition('=')[2])}"
        is_setting = "=" in word or word.startswith("-") or command[at - 1] in ("-C", "--chdir", "-u", "--unset")
        is_for_env = os.path.basename(word) == "env" or (is_for_env and is_setting)
    return words


def _keep_variables(command: Sequence[str], environ: Mapping[str, str]) -> list[str]:
    """If the command begins with ``env -i``, let that set the variables which Stretto has chosen."""
    program, option, following = [*command, "", ""][:3]
    if os.path.basename(program) != "env" or option not in _CLEARING_OPTIONS or following.startswith("-"):
        return list(command)
    names = (VARIABLE, PIPE_VARIABLE, "PYTHONHASHSEED", "OMP_NUM_THREADS", "CUDA_VISIBLE_DEVICES")
    kept = [f"{name}={environ[name]}" for name in names if name in environ]
    return [program, option, f"PYTHONPATH={_STARTUP}", *kept, *command[2:]]


def find_free_port() -> int:
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        return int(sock.getsockname()[1])


def _inherited_variables() -> dict[str, str]:
    """The command is no agent, so it gets none of an agent's variables, and not the secret."""
    environ = _without_own(with_user_libraries(os.environ))
    environ.pop("OMP_NUM_THREADS", None)  # (launchers set it for their agents)
    if threads := os.environ.get(THREADS_VARIABLE):
        environ["OMP_NUM_THREADS"] = threads
    return environ


def _without_own(environ: Mapping[str, str]) -> dict[str, str]:
    return {name: x for name, x in environ.items() if not name.startswith("STRETTO_")}


@cache
def _terminal_variables() -> dict[str, str]:
    """The shell is asked once, so a restarted command has the same variables."""
    environ, warning = terminal_environment(_inherited_variables())
    if warning:
        logger.warning(f"on this machine, {warning}")
    return _without_own(environ)


def _as_typed(launch: Launch, settings: Settings) -> tuple[list[str], dict[str, str]]:
    """Return the words and the variables of the command, as if the user had typed it on this machine."""
    words = fill_in(launch.command, settings.machine, settings.machines)
    if launch.is_invited or RUN_VARIABLE not in os.environ:  # (the user has)
        return words, _inherited_variables()
    environ = _terminal_variables()
    return [os.path.expanduser(words[0]), *words[1:]], environ | {"PATH": program_path(words, environ)}


def _environment(launch: Launch, settings: Settings, of_user: Mapping[str, str]) -> dict[str, str]:
    """Return the variables of the command."""
    environ = dict(of_user)
    environ[VARIABLE] = encode(settings).decode()
    environ[PIPE_VARIABLE] = os.environ.get(PIPE_VARIABLE, "")
    environ["PYTHONPATH"] = _with_hooks(environ.get("PYTHONPATH"))
    environ.setdefault("PYTHONHASHSEED", str(settings.options.seed))  # (scripts build vocabularies from sets)
    if settings.is_dry_run:
        environ["WANDB_MODE"] = "disabled"
    if launch.threads is not None:
        environ["OMP_NUM_THREADS"] = launch.threads
    if launch.gpus:
        each = max(1, len(launch.gpus) // settings.machines)
        environ["CUDA_VISIBLE_DEVICES"] = ",".join(launch.gpus[settings.machine * each % len(launch.gpus) :][:each])
    return environ


class Command:
    """One start of the command.

    Raises:
        UsageError: there is no such program, or it would start a container.
    """

    def __init__(self, launch: Launch, settings: Settings) -> None:
        words, of_user = _as_typed(launch, settings)
        environ = _environment(launch, settings, of_user)
        check_no_container(words)
        self._mark = settings.address
        """The part of the settings that is unique to this start. The hooks change another part."""
        self._terminated: set[int] | None = None
        """After :meth:`terminate`: the processes that have been asked to end."""
        self._waits_until = math.inf
        # In a dry run, Ctrl-C must not make the script save, and the standard output is for the forecast.
        options: dict[str, Any] = {"start_new_session": True, "stdout": _STDERR} if settings.is_dry_run else {}
        self._earlier_children = psutil.Process().children()
        try:
            self._process = subprocess.Popen(_keep_variables(_keep_hooks(words), environ), env=environ, **options)
        except OSError as e:
            raise UsageError(
                f"cannot start {hide_secrets(words)[0]!r} ({e.strerror}); check the spelling, and PATH"
            ) from None
        self.pid = self._process.pid
        self.escapes = EscapeSearch(self.pid, _STARTUP)

    @property
    def exit_code(self) -> int | None:
        """As a shell gives it; None while the command runs."""
        code = self._process.poll()
        if code is not None and -code in SENT_TO_ALL and self._terminated is None:  # The script may still save.
            self._terminated = set()
            self._waits_until = time.monotonic() + _ORPHAN_SECONDS
        is_waiting = self._terminated is not None and time.monotonic() < self._waits_until
        if code is not None and is_waiting and self._terminate_orphans():
            return None
        return code if code is None or code >= 0 else 128 - code

    def terminate(self, number: int) -> None:
        """Ask the command to end, with SIGTERM or SIGINT. It may save a checkpoint first."""
        others = self._find_foreground() if number == signal.SIGINT else []
        self._terminated = {process.pid for process in others}
        self._waits_until = math.inf
        self._process.send_signal(number)
        for process in others:
            with suppress(psutil.Error):
                process.send_signal(number)

    def warn(self, number: int) -> None:
        """Send a signal to the outermost processes that handle it. It would end the others, such as a shell."""
        with suppress(psutil.Error):
            found = [psutil.Process(self._process.pid)] if self._process.poll() is None else []
            for process in found:
                with suppress(psutil.Error):
                    if handles_signal(process.pid, number):
                        process.send_signal(number)
                    else:
                        found += process.children()

    def _find_foreground(self) -> list[psutil.Process]:
        """Return the descendants that Ctrl-C in a terminal would reach. Shells and wrappers rely on that, and wait."""
        found = []
        for process in self._descendants():
            with suppress(ProcessLookupError):
                is_in_session = os.getsid(process.pid) == os.getsid(self._process.pid)
                if is_in_session and not ignores_signal(process.pid, signal.SIGINT):
                    found.append(process)
        return found

    def _descendants(self) -> list[psutil.Process]:
        with suppress(psutil.Error):
            if self._process.poll() is None:
                return list(psutil.Process(self._process.pid).children(recursive=True))
        return []

    def _terminate_orphans(self) -> bool:
        """A shell ends on SIGTERM without passing it on. Ask what it has left, and return whether anything is left."""
        assert self._terminated is not None
        orphans = [child for child in psutil.Process().children() if self._has_started(child)]
        for process in orphans:
            if process.pid not in self._terminated:
                self._terminated.add(process.pid)
                with suppress(psutil.Error):
                    process.send_signal(ENDS_WORKERS)
                    process.terminate()
        return bool(orphans)

    def kill(self) -> None:
        """Kill all that the command has started. torchrun starts each rank in a session of its own."""
        found = self._descendants()  # (some may have lost their mark)
        self._process.kill()
        self._process.wait()
        found += [child for child in psutil.Process().children(recursive=True) if self._has_started(child)]
        for process in found:
            with suppress(psutil.Error):
                process.kill()
        psutil.wait_procs(found, _KILL_SECONDS)
        for orphan in psutil.Process().children():  # (an orphan that has ended has no variables left to show its mark)
            if orphan not in self._earlier_children:
                with suppress(ChildProcessError):
                    os.waitpid(orphan.pid, os.WNOHANG)

    def _has_started(self, process: psutil.Process) -> bool:
        with suppress(psutil.Error):
            return self._mark in process.environ().get(VARIABLE, "")
        return False
