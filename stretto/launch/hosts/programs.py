"""The environment of a user's command on a host: that of the user's terminal there.

ssh starts no interactive shell, and containers set their ``PATH``, caches and tokens only for those. The values stay
on the host, and are in no message and no file.
"""

from __future__ import annotations

import contextlib
import json
import os
import pwd
import secrets
import shlex
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, Final

from stretto.core.linux import memory_file
from stretto.launch.libraries import has_own_environment

_SHELL_SECONDS: Final = 30.0
_IN_MULTIPLEXER: Final = {"TMUX": "/dev/null,0,0", "STY": "stretto", "ZELLIJ": "0"}
"""Many startup files enter tmux or the like and then exit, unless these variables say that the shell is inside."""
_OF_THE_SHELL: Final = ("PWD", "OLDPWD", "SHLVL", "_", *_IN_MULTIPLEXER)
_PRINT: Final = "import json, os, sys; print(sys.argv[1] + chr(0) + json.dumps(dict(os.environ)))"


def terminal_environment(environ: Mapping[str, str]) -> tuple[dict[str, str], str]:
    """Return ``environ`` as an interactive login shell changes it, and a warning if that shell has failed."""
    shell = environ.get("SHELL") or _shell_of_user()
    found = _ask_shell(shell, environ)
    if found is None:
        return dict(environ), (
            f"the command lacks the variables of your terminal, because the startup files of {shell} exit, start "
            f"another shell, or take over {_SHELL_SECONDS:g} s; let them do that only if [ -t 0 ]"
        )
    found = {name: value for name, value in found.items() if name not in _OF_THE_SHELL}
    found |= {name: environ[name] for name in _OF_THE_SHELL if name in environ}
    folders = dict.fromkeys([*os.get_exec_path(found), *os.get_exec_path(environ)])  # (/etc/profile may reset PATH)
    return found | {"PATH": os.pathsep.join(folders)}, ""


def _shell_of_user() -> str:
    with contextlib.suppress(KeyError):
        return pwd.getpwuid(os.getuid()).pw_shell or "/bin/sh"
    return "/bin/sh"


def _ask_shell(shell: str, environ: Mapping[str, str]) -> dict[str, str] | None:
    mark = secrets.token_hex(8)
    # A pipe would stay open in a daemon that the startup files have started.
    with contextlib.suppress(OSError, ValueError), open(memory_file("shell"), "w+b") as output:
        _run_shell(shell, shlex.join([sys.executable, "-I", "-S", "-c", _PRINT, mark]), environ, output)
        output.seek(0)
        return dict(json.loads(output.read().partition(f"{mark}\0".encode())[2].partition(b"\n")[0]))
    return None


def _run_shell(shell: str, line: str, environ: Mapping[str, str], output: IO[bytes]) -> None:
    with subprocess.Popen(
        [f"-{os.path.basename(shell)}", "-i", "-c", f"exec {line}"],  # (the dash makes any shell a login shell)
        executable=shell,
        env={**_IN_MULTIPLEXER, **environ},
        cwd=Path.home() if Path.home().is_dir() else None,
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    ) as process:
        try:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(_SHELL_SECONDS)
        finally:
            with contextlib.suppress(OSError):
                os.killpg(process.pid, signal.SIGKILL)


def program_path(command: Sequence[str], environ: Mapping[str, str]) -> str:
    """Return the PATH for a user's command: the environment of its program, that of this Python, and then the rest.

    An environment that is only for Stretto is left out. Its ``python`` would train with another PyTorch, on the CPU.
    """
    folders = os.get_exec_path(environ)
    if not has_own_environment():
        folders.insert(0, os.path.dirname(sys.executable))
    return os.pathsep.join([*_folder_of_neighbors(command, folders), *folders])


def _folder_of_neighbors(command: Sequence[str], path: Sequence[str]) -> list[str]:
    """Return the folder of a program that is named by its path. A folder such as ``/usr/bin`` keeps its place."""
    program = next((word for word in command if os.path.basename(word) != "env" and "=" not in word), "")
    folder = Path(os.path.expanduser(program)).parent
    is_environment = any(os.path.exists(folder.parent / mark) for mark in ("pyvenv.cfg", "conda-meta"))
    is_new = os.path.realpath(folder) not in map(os.path.realpath, path)
    return [os.path.abspath(folder)] if folder.name == "bin" and (is_environment or is_new) else []
