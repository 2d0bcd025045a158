"""Lets ssh ask the user about the keys of new hosts. Stretto itself accepts no key, and changes no ssh setting."""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Iterable
from typing import Final

from stretto.launch.hosts import ssh

_ASKING: Final = ("-T", "-o", "NumberOfPasswordPrompts=0", "-o", "ConnectTimeout=8")
"""A password would be of no use, because later logins cannot ask for it."""


def confirm_new_keys(command: str, names: Iterable[str]) -> None:
    """In a terminal, log in to each host whose key is unknown, one after the other, so that ssh can ask.

    If the user or the user's settings refuse a key, the next login reports that.

    Raises:
        UsageError: some hosts fail for another reason.
    """
    if not ssh.is_openssh(command) or not _can_ask():
        return
    for name, is_new in ssh.for_all(lambda name: (name, _is_new(command, name)), names):
        if is_new:
            words, destination = ssh.login(command, name, _ASKING)
            nothing = subprocess.DEVNULL  # (ssh asks through /dev/tty)
            subprocess.run([*words, destination, "true"], stdin=nothing, stdout=nothing, stderr=nothing, check=False)


def _can_ask() -> bool:
    """A job in the background would be suspended by a question."""
    with contextlib.suppress(OSError):
        return os.tcgetpgrp(0) == os.getpgrp()
    return False


def _is_new(command: str, name: str) -> bool:
    try:
        ssh.run_script(command, name, "true")
    except ssh.UnknownKey:
        return True
    return False
