"""Allows an emulated network without root, in a user namespace (see user_namespaces(7)) if the kernel supports it."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from typing import Final

from stretto.errors import UsageError

_ENTERED: Final = "STRETTO_ROOTLESS"


def enter() -> None:
    """Restarts this program as root of a new user namespace, unless it already is root.

    Raises:
        UsageError: the kernel does not allow it.
    """
    if os.geteuid() == 0 or os.environ.get(_ENTERED):
        return
    unshare = shutil.which("unshare")
    tried = unshare and subprocess.run([unshare, "-rn", "true"], capture_output=True, check=False)
    if not unshare or not tried or tried.returncode or not os.access("/dev/net/tun", os.W_OK):
        raise UsageError(
            "an emulated network needs root, or a kernel that allows user namespaces and access to /dev/net/tun; run "
            "the command with sudo, or without --network"
        )
    words = [unshare, "-rn", sys.executable, "-m", "stretto.cli", *sys.argv[1:]]
    os.execve(unshare, words, {**os.environ, _ENTERED: "1"})
