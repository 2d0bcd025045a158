"""Chooses the working folder on a host. The path of this machine may be closed to the user of that host."""

from __future__ import annotations

import os
from pathlib import Path

from msgspec.structs import replace

from stretto.launch.hosts.run import Host
from stretto.launch.hosts.ssh import HostError, quote, run_script


def place_of(host: Host) -> tuple[str, str]:
    """Return what identifies a host and its folder, whichever folder :func:`settle_folder` has chosen."""
    return host.name, _substitute(host.folder)


def settle_folder(host: Host, command: str, *, copies: bool) -> Host:
    """Return the host with the folder that it can use.

    Args:
        command: the ssh command.
        copies: whether the project will be copied. The folder is created then.

    Raises:
        HostError: the host cannot take a copy.
    """
    folders = list(dict.fromkeys([host.folder, _substitute(host.folder)]))
    if not copies and len(folders) == 1:
        return host
    test = "mkdir -p {0} && [ -w {0} ]" if copies else "[ -d {0} ]"
    script = "".join(f"{test.format(quote(one))} && printf '\\0%s' {at} && exit; " for at, one in enumerate(folders))
    if chosen := run_script(command, host.name, script + "true").partition(b"\0")[2][:1]:
        return replace(host, folder=folders[int(chosen)])
    if copies:
        remedy = f"name another directory with --folder {host.name}=PATH"
        raise HostError(host.name, f"cannot write to {' or '.join(folders)}", remedy)
    return host


def _substitute(folder: str) -> str:
    """Return the working folder of this machine as a path below a host's home. Other folders have no substitute."""
    if folder != os.getcwd():
        return folder
    path, home = Path(folder), Path.home().resolve()
    return str("~" / path.relative_to(home if path.is_relative_to(home) else path.root))
