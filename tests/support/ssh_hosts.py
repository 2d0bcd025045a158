"""Test hosts with their own sshd, as network namespaces of this machine that have no route elsewhere.

Each host has its own name, address, home folder and working folder, ``~/work``. The names of the hosts are aliases in
the ssh configuration, and do not resolve. The keys are made for one use.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, Self

_PATH: Final = f"{os.environ['PATH']}:/usr/sbin"
_PROGRAMS: Final = ("ip", "nft", "unshare", "ssh", "sshd", "ssh-keygen", "rsync")
_FIREWALL: Final = (
    "add table inet wall; add chain inet wall in {{ type filter hook input priority 0; policy drop; }}; "
    "add rule inet wall in ct state established,related accept; add rule inet wall in iif lo accept; "
    "add rule inet wall in tcp dport {{ 22, {ports} }} accept"
)
_USER_ID: Final = 61501
_INNER: Final = "172.17.0.2"
_ROUTER: Final = (
    "table ip router {{ chain in {{ type nat hook prerouting priority -100; {forwarded} }}; "
    "chain out {{ type nat hook postrouting priority 100; ip saddr {inner} masquerade; }}; "
    "chain own {{ type filter hook input priority 0; policy drop; }}; }}"
)


def why_unavailable() -> str | None:
    """Returns why such hosts cannot be made here; None if they can."""
    if missing := [name for name in _PROGRAMS if shutil.which(name, path=_PATH) is None]:
        return f"needs {', '.join(missing)}: install Debian's iproute2, nftables, openssh-server and rsync"
    if subprocess.run(["unshare", "--net", "--uts", "--mount", "true"], capture_output=True, check=False).returncode:
        return "needs the right to make network namespaces: run as root"
    return None


class SshHosts:
    """Hosts that are connected by a switch. A context manager; at its end nothing is left but their files.

    Args:
        containers: the hosts that are behind a router of their own, each with the ports that it forwards, by outer
            port. All have the same inner address.
        user: who logs in, if not root. That user exists only for sshd, and owns all homes but the laptop's.
    """

    def __init__(
        self,
        folder: Path,
        names: Sequence[str],
        containers: Mapping[str, Mapping[int, int]] | None = None,
        user: str = "",
    ) -> None:
        self._user = user
        self.folder, self.names, self._containers = folder, names, containers or {}
        self.ssh = f"ssh -F {folder}/ssh_config"
        self.was_cut = False
        """Whether a host has lost its power or its cable."""
        self._prefix = f"stretto-{secrets.token_hex(3)}-"
        self._powered: set[str] = set()
        self._started: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as stack:
            self._write_configuration()
            _run("ip", "netns", "add", f"{self._prefix}switch")
            stack.push(self)
            self._ip("switch", "link add bridge0 up type bridge")
            for name in self.names:
                self.boot(name)
            stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        for name in list(self._powered):
            self.power_off(name)
        for process in self._started:
            process.wait()
        _run("ip", "netns", "delete", f"{self._prefix}switch")

    def work(self, name: str) -> Path:
        return self.folder / name / "work"

    def address(self, name: str) -> str:
        return f"10.77.0.{self.names.index(name) + 1}"

    def boot(self, name: str) -> None:
        """Switches a host on. Its files are as they were."""
        _run("ip", "netns", "add", self._prefix + name)
        self._powered.add(name)
        self._ip(name, "link set lo up")
        plugged = self._add_router(name) if name in self._containers else name
        mac = f"02:00:00:00:00:{self.names.index(name) + 1:02x}"
        self._ip("switch", f"link add to-{name} type veth peer name eth0 address {mac} netns {self._prefix}{plugged}")
        self._ip("switch", f"link set to-{name} master bridge0 up")
        for command in (f"address add {self.address(name)}/24 dev eth0", "link set eth0 up"):
            self._ip(plugged, command)
        daemon = 'mount -t tmpfs tmpfs /run && mkdir /run/sshd && exec "$@"'
        if self._user:
            daemon = f"mount --bind {self.folder}/passwd /etc/passwd && {daemon}"
        # The hosts share this machine's cores. If each took them all, their threads would spin and wait for each other.
        options = ("-f", f"{self.folder}/sshd_config", "-o", f"SetEnv=HOME={self.folder / name} OMP_NUM_THREADS=1")
        sshd = shutil.which("sshd", path=_PATH) or "sshd"
        if self.start(name, "sh", "-c", daemon, "sh", sshd, *options, output=self.folder / "sshd.log").wait():
            raise OSError(f"sshd has not started: {(self.folder / 'sshd.log').read_text()}")

    def _add_router(self, name: str) -> str:
        """Puts a host behind a router, and returns the name of that."""
        router = f"{name}-router"
        _run("ip", "netns", "add", self._prefix + router)
        self._ip(router, f"link add lan type veth peer name eth0 netns {self._prefix}{name}")
        for command in ("address add 172.17.0.1/24 dev lan", "link set lan up"):
            self._ip(router, command)
        for command in (f"address add {_INNER}/24 dev eth0", "link set eth0 up", "route add default via 172.17.0.1"):
            self._ip(name, command)
        forwarded = "".join(
            f"ip daddr {self.address(name)} tcp dport {outer} dnat to {_INNER}:{inner}; "
            for outer, inner in self._containers[name].items()
        )
        inside = ("ip", "netns", "exec", self._prefix + router)
        _run(*inside, "sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward")
        _run(*inside, "nft", _ROUTER.format(forwarded=forwarded, inner=_INNER))
        return router

    def power_off(self, name: str) -> None:
        """Ends all processes of a host, so that no other host is told."""
        self.was_cut = True
        subprocess.run(["ip", "-n", f"{self._prefix}switch", "link", "delete", f"to-{name}"], check=False)
        while pids := self.pids(name):
            for number in (signal.SIGSTOP, signal.SIGKILL):
                for pid in pids:
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, number)
            time.sleep(0.05)
        _run("ip", "netns", "delete", self._prefix + name)
        if name in self._containers:
            _run("ip", "netns", "delete", f"{self._prefix}{name}-router")
        self._powered.remove(name)

    def set_cable(self, name: str, *, is_plugged: bool) -> None:
        self.was_cut |= not is_plugged
        self._ip("switch", f"link set to-{name} {'up' if is_plugged else 'down'}")

    def set_separated(self, names: Sequence[str], *, are_separated: bool) -> None:
        """Keeps these hosts from reaching each other, or lets them again. They reach all others."""
        for name in names:
            self._ip("switch", f"link set to-{name} type bridge_slave isolated {'on' if are_separated else 'off'}")

    def close_ports(self, name: str, *, but: str) -> None:
        """Gives a host a firewall that lets only ssh and a range of ports in."""
        _run("ip", "netns", "exec", self._prefix + name, "nft", _FIREWALL.format(ports=but))

    def pids(self, name: str) -> list[int]:
        return [int(word) for word in _run("ip", "netns", "pids", self._prefix + name).split()]

    def processes(self, name: str) -> dict[int, str]:
        """Returns the command lines of a host's processes, without those of sshd."""
        found = {}
        for pid in self.pids(name):
            with contextlib.suppress(OSError):
                found[pid] = Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ")
        return {pid: command for pid, command in found.items() if command and "sshd" not in command}

    def start(self, name: str, *command: str, output: Path) -> subprocess.Popen[bytes]:
        """Starts a command in the working folder of a host. Its output is appended to a file."""
        enter = ["ip", "netns", "exec", self._prefix + name, "unshare", "--uts", "sh", "-c"]
        environ = {"HOME": str(self.folder / name), "PATH": _PATH, "LANG": "C.UTF-8", "OMP_NUM_THREADS": "1"}
        with output.open("ab") as file:
            process = subprocess.Popen(
                [*enter, 'echo "$0" >/proc/sys/kernel/hostname && exec "$@"', name, *command],
                cwd=self.work(name),
                env=environ,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )
        self._started.append(process)
        return process

    def stretto(self, name: str, command: str, *arguments: str, output: Path) -> subprocess.Popen[bytes]:
        """Starts a command of Stretto on a host."""
        return self.start(name, sys.executable, "-m", "stretto", command, "--ssh", self.ssh, *arguments, output=output)

    def _ip(self, name: str, command: str) -> None:
        _run("ip", "-n", self._prefix + name, *command.split())

    def _write_configuration(self) -> None:
        folder = self.folder
        for key in ("host_key", "user_key"):
            _run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "test", "-f", str(folder / key))
        (folder / "known_hosts").write_text(f"* {(folder / 'host_key.pub').read_text()}")
        (folder / "sshd_config").write_text(
            f"HostKey {folder}/host_key\nAuthorizedKeysFile {folder}/user_key.pub\nStrictModes no\nPidFile none\n"
            "PasswordAuthentication no\nKbdInteractiveAuthentication no\nPermitUserRC no\n"
        )
        (folder / "ssh_config").write_text(
            f"IdentityFile {folder}/user_key\nIdentitiesOnly yes\nUserKnownHostsFile {folder}/known_hosts\n"
            + f"User {self._user}\n" * bool(self._user)
            + "".join(f"Host {name}\n  HostName {self.address(name)}\n" for name in self.names)
        )
        for name in self.names:
            self.work(name).mkdir(parents=True)
        if self._user:
            entry = f"{self._user}:x:{_USER_ID}:{_USER_ID}::/:/bin/bash\n"
            (folder / "passwd").write_text(entry + Path("/etc/passwd").read_text())
            for name in set(self.names) - {"laptop"}:
                _run("chown", "-R", str(_USER_ID), str(folder / name))


def _run(*command: str) -> str:
    return subprocess.run(command, env={"PATH": _PATH}, stdout=subprocess.PIPE, text=True, check=True).stdout
