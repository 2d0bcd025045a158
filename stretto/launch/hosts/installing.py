"""Installs this Stretto on hosts that lack it, for ``--install``. It gets its own environment, and changes no other."""

from __future__ import annotations

import base64
import hashlib
import importlib.metadata
import io
import re
import shlex
import subprocess
import zipfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from stretto.launch.hosts import ssh
from stretto.launch.hosts.copying import check_can_copy
from stretto.launch.hosts.host_keys import confirm_new_keys
from stretto.launch.hosts.run import Host
from stretto.launch.hosts.ssh import HostError
from stretto.transport.handshake import VERSION

_PACKAGE: Final = Path(__file__).parents[2]
_SECONDS: Final = 3600.0
"""PyTorch with CUDA has several gigabytes."""
_PRINT_VERSIONS: Final = (
    "from importlib.metadata import version as v; from stretto.transport.handshake import VERSION; "
    "import sys; [v(package) for package in sys.argv[1:]]; "
    "print(v('stretto'), v('torch').split('+')[0], VERSION)"
)
_FIND: Final = """
cd {folder} 2>/dev/null
if [ "$("$python" -P -c {code} {packages} 2>/dev/null)" = {versions} ]; then printf '\\0%s' "$python"
elif [ -e "$place/stretto-installed" ]; then printf '\\0%s' "$place/bin/python"
fi
"""


def install_where_missing(
    hosts: Sequence[Host],
    command: str,
    *,
    needs_gpu: bool,
    copies: bool = False,
    requirements: Sequence[str] = (),
    say: Callable[[str], None],
) -> tuple[Host, ...]:
    """Return the hosts, each with a Python that has the Stretto and the release of PyTorch of this machine.

    Args:
        command: the ssh command.
        needs_gpu: whether Stretto itself computes on a GPU. If not, it gets the small CPU build of PyTorch.
        copies: whether a copy of the project follows. That must not fail only after minutes of downloads.
        requirements: further packages that this Python needs, such as ``s3fs>=2024.6``.

    Raises:
        UsageError: the installation fails on some hosts.
    """
    confirm_new_keys(command, [host.name for host in hosts])
    if copies:
        check_can_copy(hosts, command)
    return tuple(ssh.for_all(_Installer(command, "auto" if needs_gpu else "cpu", requirements, say).provide, hosts))


class _Installer:
    def __init__(self, command: str, backend: str, requirements: Sequence[str], say: Callable[[str], None]) -> None:
        self._command, self._backend, self._say = command, backend, say
        self._requirements = requirements
        self._packages = [re.split("[<=>]", requirement)[0] for requirement in requirements]
        self._version = importlib.metadata.version("stretto")
        self._torch = importlib.metadata.version("torch").partition("+")[0]
        self._wheel = _pack_wheel()
        digest = hashlib.sha256(self._wheel + " ".join([self._torch, backend, *requirements]).encode()).hexdigest()[:12]
        self._name = f"{self._version}-{digest}"
        """Other code or packages get another folder, so no installation changes the files of a run."""

    def provide(self, host: Host) -> Host:
        if not (python := self._find(host)):
            what = " and ".join([f"Stretto {self._version}", *self._packages])
            self._say(f"installing {what} on {host.name}; the downloads may take some minutes")
            *notes, python = self._install(host)
            self._say("; ".join([f"{host.name} has Stretto in {Path(python).parents[1]}", *notes]))
        return replace(host, python=python)

    def _variables(self, host: Host) -> str:
        return (
            f"python={ssh.quote(host.python)} version={self._version} torch={self._torch} backend={self._backend}\n"
            f"requirements={shlex.quote(' '.join(self._requirements))}\n"
            f'root="${{XDG_DATA_HOME:-$HOME/.local/share}}/stretto/$(uname -m)"; place="$root/{self._name}"\n'
        )

    def _find(self, host: Host) -> str:
        versions = shlex.quote(f"{self._version} {self._torch} {VERSION}")
        script = _FIND.format(
            folder=ssh.quote(host.folder),
            code=shlex.quote(_PRINT_VERSIONS),
            packages=shlex.join(self._packages),
            versions=versions,
        )
        return ssh.run_script(self._command, host.name, self._variables(host) + script).partition(b"\0")[2].decode()

    def _install(self, host: Host) -> list[str]:
        """Return what the user should know, and then the new Python."""
        script = self._variables(host) + Path(__file__).with_name("install.sh").read_text(encoding="utf-8")
        script += "install_sent_wheel\n"
        words, destination = ssh.login(self._command, host.name)
        command = [*words, destination, ssh.in_shell(script)]
        try:
            ended = subprocess.run(command, input=self._wheel, capture_output=True, timeout=_SECONDS, check=False)
        except subprocess.TimeoutExpired:
            reason = f"the installation has not ended after {_SECONDS:g} s"
            raise HostError(host.name, reason, "check that the host reaches a package index") from None
        if ended.returncode:
            raise ssh.explain(host.name, ended.returncode, ended.stderr.decode(errors="replace"))
        return [part.decode() for part in ended.stdout.split(b"\0")[1:]]


def _pack_wheel() -> bytes:
    """Return a wheel of the running package. Its source may be gone, or out of the reach of the hosts."""
    installed = importlib.metadata.distribution("stretto")
    info = f"stretto-{installed.version}.dist-info"
    paths = sorted(path.relative_to(_PACKAGE) for path in _PACKAGE.rglob("*") if path.is_file())
    files = {
        f"stretto/{path}": (_PACKAGE / path).read_bytes()
        for path in paths
        if not any(part.startswith((".", "__pycache__")) for part in path.parts)
    }
    files |= {f"{info}/{name}": (installed.read_text(name) or "").encode() for name in ("METADATA", "entry_points.txt")}
    files[f"{info}/WHEEL"] = b"Wheel-Version: 1.0\nGenerator: stretto\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
    files[f"{info}/RECORD"] = "".join(
        [*map(_record, files, files.values(), strict=True), f"{info}/RECORD,,\n"]
    ).encode()
    with zipfile.ZipFile(packed := io.BytesIO(), "w") as wheel:
        for name, content in files.items():
            wheel.writestr(zipfile.ZipInfo(name), content, zipfile.ZIP_DEFLATED)  # (no dates, so the digest stays)
    return packed.getvalue()


def _record(name: str, content: bytes) -> str:
    digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).decode().rstrip("=")
    return f"{name},sha256={digest},{len(content)}\n"
