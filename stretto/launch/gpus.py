"""Counts GPUs for ``--agents gpu`` and ``--hosts a:gpu``: those that PyTorch sees, as an agent there would."""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from stretto.errors import UsageError
from stretto.launch.hosts.host_keys import confirm_new_keys
from stretto.launch.hosts.launcher import parse_hosts
from stretto.launch.hosts.run import Host
from stretto.launch.hosts.ssh import HostError, quote, run_script

GPU: Final = "gpu"
"""Stands for a number of agents: one for each GPU."""
_ON_HOST: Final = re.compile(rf"([^\s,:]+(?::[0-9]+)?):{GPU}(?=\s*(?:,|$))")
_COUNT: Final = "import torch; a = torch.accelerator; print('GPUs:', a.is_available() and a.device_count())"


def count_here() -> int:
    """Return the number of GPUs of this machine.

    Raises:
        UsageError: there is none.
    """
    import torch  # noqa: PLC0415  takes seconds, and launchers do not need it otherwise

    if torch.accelerator.is_available():
        return torch.accelerator.device_count()
    raise UsageError(f"--agents {GPU}: {_none_found(sys.executable)}")


def with_counts(hosts: str, pythons: Sequence[str], folders: Sequence[str], ssh: str) -> str:
    """Return the text of ``--hosts`` with the number of each host's GPUs in place of ``gpu``.

    Raises:
        UsageError: such a host has none, or does not answer.
    """
    names = set(_ON_HOST.findall(hosts))
    asked = [host for host in parse_hosts(_ON_HOST.sub(r"\1:1", hosts), pythons, folders) if host.name in names]
    confirm_new_keys(ssh, [host.name for host in asked])
    with ThreadPoolExecutor(64) as pool:
        counts = {host.name: pool.submit(_count_on, host, ssh) for host in asked}
    return _ON_HOST.sub(lambda found: f"{found[1]}:{counts[found[1]].result()}", hosts)


def _count_on(host: Host, ssh: str) -> int:
    script = f"cd {quote(host.folder)} 2>/dev/null; exec {quote(host.python)} -P -c {shlex.quote(_COUNT)}"
    found = re.search(rb"^GPUs: ([1-9][0-9]*)$", run_script(ssh, host.name, script), re.MULTILINE)
    if found is None:
        raise HostError(host.name, _none_found(host.python))
    return int(found[1])


def _none_found(python: str) -> str:
    return f"the PyTorch of {python} sees no GPU; see stretto doctor, or give a number of agents"
