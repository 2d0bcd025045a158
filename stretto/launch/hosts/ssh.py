"""Runs programs on a host with OpenSSH, and explains why that fails."""

from __future__ import annotations

import contextlib
import os
import re
import select
import shlex
import socket
import subprocess
import tempfile
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, Self

import msgspec

from stretto.errors import NetworkError, UsageError
from stretto.launch.hosts.requests import Answer, Problem, Request, Update
from stretto.launch.hosts.run import Host, Run
from stretto.launch.hosts.run_folder import RunFolder

_OPTIONS: Final = ("-T", "-o", "BatchMode=yes", "-o", "ConnectTimeout=8")
"""Nobody is there to type a password when a host returns at night. Options of the user come first, so they count."""
_ANSWER_SECONDS: Final = 60.0
"""Python may start from a slow network disk, and names may take long to resolve."""
_UPDATE_SECONDS: Final = 10.0
"""A host that is being followed counts as unreachable after this time."""
_ANSWERS: Final = msgspec.json.Decoder(Answer)
"""Made at once, since msgspec crashes if two threads decode a type for the first time."""
_NO_FOLDER: Final = 91
_NO_PYTHON: Final = 92
_SSH_FAILED: Final = 255
_REFUSAL: Final = re.compile("Permission denied|Too many authentication failures")
_KEY_FAILED: Final = "Host key verification failed"
_KEY_CHANGED: Final = re.compile("HAS CHANGED|REVOKED HOST KEY|DNS SPOOFING|differs from the key")


class HostError(NetworkError):
    """A host cannot be used. ``is_refusal`` means that it does not let this user log in."""

    def __init__(self, host: str, reason: str, remedy: str = "", *, is_refusal: bool = False) -> None:
        super().__init__(f"{host}: {reason}{'; ' if remedy else ''}{remedy}")
        self.reason, self.is_refusal = reason, is_refusal


class NoAnswer(HostError):
    """A host is down, or the way to it."""


class UnknownKey(HostError):
    """ssh does not know the key of a host."""


class Session:
    """A connection to :mod:`stretto.launch.hosts.remote` on a host. A context manager.

    Args:
        ssh: the ssh command; None if the host is this machine.

    Raises:
        HostError: there is no ssh command.
    """

    def __init__(self, ssh: str | None, host: Host) -> None:
        self._host, self._timeout = host, _ANSWER_SECONDS
        python = quote(host.python)
        script = (
            f"cd {quote(host.folder)} || exit {_NO_FOLDER}; command -v {python} >/dev/null || exit {_NO_PYTHON}; "
            f"exec {python} -P -m stretto.launch.hosts.remote"
        )
        command = ["sh", "-c", f"cd; {script}"] if ssh is None else _command(ssh, host.name, script)
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115  closed with the session
        try:
            # In a session of its own, Ctrl-C does not reach ssh, which is needed to stop the run.
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=self._errors,
                bufsize=0,
                start_new_session=True,
            )
        except OSError as e:
            self._errors.close()
            raise HostError(host.name, f"cannot run {command[0]}: {e.strerror}", "install it", is_refusal=True) from e

    @classmethod
    def of_run(cls, run: Run, index: int, ssh: str | None = None) -> Self:
        """Connect to a host of a run. That needs no ssh if the host is this machine."""
        return cls(None if is_here(run, index) else ssh or run.ssh, run.hosts[index])

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        assert self._process.stdin is not None and self._process.stdout is not None
        with self._errors, self._process.stdout:
            self._process.stdin.close()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(2)  # so the host has given up the ports that it held for a check
            self.interrupt()
            self._process.wait()

    def interrupt(self) -> None:
        """End the connection, from any thread."""
        self._process.kill()

    def ask[Expected: Answer](self, request: Request, expected: type[Expected]) -> Expected:
        """Send a request and return the answer.

        Raises:
            HostError: there is none, or the host cannot do what is asked.
        """
        try:
            answer: Answer = _ANSWERS.decode(self._transfer(msgspec.json.encode(request) + b"\n"))
        except msgspec.MsgspecError:
            answer = Problem("it has another version of Stretto; install the same one on all machines")
        if isinstance(answer, Problem):
            raise HostError(self._host.name, answer.reason)
        assert isinstance(answer, expected)
        if isinstance(answer, Update):
            self._timeout = _UPDATE_SECONDS
        return answer

    def _transfer(self, unsent: bytes) -> bytes:
        """Write a line, and return the line that answers it. Whatever the login shell prints is skipped."""
        assert self._process.stdin is not None and self._process.stdout is not None
        write, read, received = self._process.stdin.fileno(), self._process.stdout.fileno(), b""
        while True:
            readable, writable, _ = select.select([read], [write] if unsent else [], [], self._timeout)
            if not readable and not writable:
                self.interrupt()
                raise NoAnswer(self._host.name, f"no answer for {self._timeout:g} s")
            if writable:
                try:
                    unsent = unsent[os.write(write, unsent[: select.PIPE_BUF]) :]
                except BrokenPipeError:
                    unsent = b""
            if readable:
                if not (data := os.read(read, 1 << 20)):
                    raise self._explain_end()
                *lines, received = (received + data).split(b"\n")
                for line in lines:
                    if line.startswith(b'{"type":'):
                        return line

    def _explain_end(self) -> HostError:
        code, host = self._process.wait(), self._host
        self._errors.seek(0)
        errors = self._errors.read().decode(errors="replace")
        other_python = f"name another Python with --python {host.name}=PATH, or use stretto join --install"
        if code == _NO_FOLDER:
            remedy = f"create it with --copy, or name another one with --folder {host.name}=PATH"
            return HostError(host.name, f"there is no directory {host.folder}", remedy)
        if code == _NO_PYTHON:
            return HostError(host.name, f"there is no {host.python}", other_python)
        if "No module named 'stretto'" in errors or "Unknown option: -P" in errors:
            return HostError(host.name, f"{host.python} has no Stretto", f"install it there, or {other_python}")
        if re.search("No module named '?stretto", errors):
            return HostError(host.name, f"{host.python} has an older Stretto", "install the same one on all machines")
        return explain(host.name, code, errors)


def is_here(run: Run, index: int) -> bool:
    """Return whether a host of a run is this machine."""
    return run.hosts[index].machine == socket.gethostname() and RunFolder(run.name, index).path.exists()


def for_all[Item, Result](function: Callable[[Item], Result], items: Iterable[Item]) -> list[Result]:
    """Call a function for all hosts at once.

    Raises:
        UsageError: it has the problems of all hosts.
    """
    with ThreadPoolExecutor(64) as pool:
        futures = [pool.submit(function, item) for item in items]
    problems = [str(error) for future in futures if isinstance(error := future.exception(), HostError)]
    if problems:
        raise UsageError(". ".join(problems))
    return [future.result() for future in futures]


def check_command(ssh: str) -> list[str]:
    """Return the words of an ssh command.

    Raises:
        UsageError: it is empty, or a quote is not closed.
    """
    with contextlib.suppress(ValueError):
        if words := shlex.split(ssh):
            return words
    raise UsageError('--ssh is not a valid command; write it as for a shell, such as --ssh "ssh -p 2222"')


def run_script(ssh: str, name: str, script: str, lines: bytes = b"") -> bytes:
    """Run a shell script on a host with these lines as its input, and return what it prints.

    Raises:
        HostError: it fails.
    """
    try:
        ended = subprocess.run(
            _command(ssh, name, script),
            input=lines,
            capture_output=True,
            timeout=_ANSWER_SECONDS,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as e:
        raise HostError(name, f"ssh failed ({getattr(e, 'strerror', 'no answer')})") from e
    if ended.returncode:
        raise explain(name, ended.returncode, ended.stderr.decode(errors="replace"))
    return ended.stdout


def resolve(ssh: str, name: str) -> str:
    """Return a host as ``user@address:port``, by the ssh configuration of this machine."""
    if is_openssh(ssh):
        words, destination = login(ssh, name)
        told = subprocess.run([*words, "-G", destination], capture_output=True, text=True, check=False).stdout
        found = dict(re.findall(r"^(user|hostname|port) (\S+)$", told, re.MULTILINE))
        if len(found) == 3:
            return f"{found['user']}@{found['hostname']}:{found['port']}"
    return name


def address_of(name: str) -> str:
    """Return the name of a host without user and port."""
    return _split_port(name)[0].rpartition("@")[2]


def _split_port(name: str) -> tuple[str, str]:
    destination, colon, port = name.rpartition(":")
    return (destination, port) if colon else (name, "")


def explain(name: str, code: int, errors: str) -> HostError:
    """Return the error for an ssh command that has ended with this code, and has printed these errors."""
    last = next((line.strip() for line in reversed(errors.splitlines()) if line.strip()), f"exit code {code}")
    if code != _SSH_FAILED:
        return HostError(name, last)
    is_refusal = _REFUSAL.search(errors) is not None
    destination, port = _split_port(name)
    command = f"ssh -p {port} {destination}" if port else f"ssh {name}"
    if _KEY_FAILED in errors and _KEY_CHANGED.search(errors):
        remedy = (
            "that may be an attack. If the provider has reset the host, compare the new fingerprint with the "
            f"provider's, and remove the old key with ssh-keygen -R; {command} shows both"
        )
        return HostError(name, "its host key has changed, or was revoked", remedy, is_refusal=True)
    if _KEY_FAILED in errors:
        remedy = (
            f"run {command} once and confirm the fingerprint, or trust the keys of new hosts with "
            '--ssh "ssh -o StrictHostKeyChecking=accept-new"'
        )
        return UnknownKey(name, "its host key is not in known_hosts", remedy, is_refusal=True)
    if is_refusal:
        remedy = f"{command} must work without a password prompt; see ssh-copy-id"
    else:
        remedy = f"check its name, that it is powered on, and that {command} works"
    return (HostError if is_refusal else NoAnswer)(name, last.removesuffix("."), remedy, is_refusal=is_refusal)


def is_openssh(ssh: str) -> bool:
    return Path(check_command(ssh)[0]).name == "ssh"


def full_command(ssh: str, added: Sequence[str] = _OPTIONS) -> list[str]:
    """Return the words of an ssh command, with the options that Stretto adds."""
    return [*check_command(ssh), *(added if is_openssh(ssh) else ())]


def login(ssh: str, name: str, added: Sequence[str] = _OPTIONS) -> tuple[list[str], str]:
    """Return the words of the ssh command for a host, which may be written ``user@host:port``, and its destination."""
    (program, *options), (destination, port) = full_command(ssh, added), _split_port(name)
    return [program, *(("-p", port) if port else ()), *options], destination


def _command(ssh: str, name: str, script: str) -> list[str]:
    words, destination = login(ssh, name)
    return [*words, destination, in_shell(script)]


def in_shell(script: str) -> str:
    """Return the remote command that runs a script in ``sh``. The login shell may have another syntax."""
    return f"exec sh -c {shlex.quote(script)}"


def quote(path: str) -> str:
    """Quote a path for the shell. ``~`` at its beginning is the home folder on the host."""
    return '"$HOME"' + shlex.quote(path[1:]) if path == "~" or path.startswith("~/") else shlex.quote(path)
