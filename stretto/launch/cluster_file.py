"""Reads ``cluster.toml``: the machines of a run, the number of agents on each, its servers, and the file of their
secret.

secret_file = "secret"          # beside this file, readable by you alone
port = 29400                    # the one port of each host

[[host]]
name = "a"
address = "10.0.0.1"            # where the others reach it; with a port, if a router maps that one to the port above
agents = 2
interface = "eth1"              # optional: the network to use

[server]                        # optional: processes that hold parameters and train nothing, and where each is reached
s0 = "10.0.0.3:29500"
s1 = "10.0.0.1"                 # without a port: any free one
"""

from __future__ import annotations

import ipaddress
import re
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from stretto.core.toml import read_toml
from stretto.errors import UnknownName, UsageError
from stretto.transport import addresses
from stretto.transport.secret import read_secret

DEFAULT_PORT: Final = 29400
_KEYS = {"secret_file": str, "port": int, "host": list, "server": dict}
_HOST_KEYS = {"name": str, "address": str, "agents": int, "interface": str}


@dataclass(frozen=True, slots=True)
class Host:
    """One machine with agents. ``address`` is its IP or name; ``outer_port`` is 0 unless its port is mapped."""

    name: str
    address: str
    agents: int
    interface: str | None = None
    outer_port: int = 0

    @property
    def has_public_ip(self) -> bool:
        with suppress(ValueError):  # (a name)
            return ipaddress.ip_address(self.address).is_global
        return False


@dataclass(frozen=True, slots=True)
class Server:
    """A parameter server on the machine with this ``address``, at this ``port`` (0: any free one)."""

    name: str
    address: str
    port: int = 0


@dataclass(frozen=True, slots=True)
class Machine:
    """What runs on one machine: the agents of a host, if it is one, and servers with their ports, by server number."""

    host: Host | None
    server_ports: dict[int, int]


@dataclass(frozen=True, slots=True)
class Cluster:
    """All machines of a run. Ranks are numbered through the hosts in order; the first host runs the coordinator."""

    hosts: tuple[Host, ...]
    secret_file: Path
    port: int = DEFAULT_PORT
    servers: tuple[Server, ...] = ()

    @property
    def size(self) -> int:
        return sum(host.agents for host in self.hosts)

    @property
    def coordinators(self) -> str:
        """Addresses of the coordinator and of its possible successors, separated by commas."""
        return self.coordinators_for(None)

    def coordinators_for(self, own: Host | None) -> str:
        """Return the same for the processes of one host, which may not reach their own outer address.

        Processes keep lines only to the first gateways. So hosts with an outer port or a public IP come early.
        """
        is_mapped = own is not None and (own.outer_port or not addresses.is_this_machine(own.address))
        inside = addresses.join("0.0.0.0", self.port)
        hosts = [self.hosts[0], *sorted(self.hosts[1:], key=lambda host: (not host.outer_port, not host.has_public_ip))]
        return ",".join(dict.fromkeys(inside if host == own and is_mapped else self.address_of(host) for host in hosts))

    def address_of(self, host: Host) -> str:
        """Return where the other machines reach the port of a host."""
        return addresses.join(host.address, host.outer_port or self.port)

    def machine(self, name: str) -> Machine:
        """Return what runs on the machine of this host or server. Hosts behind routers may share an address."""
        address_of = {server.name: server.address for server in self.servers}
        address_of |= {host.name: host.address for host in self.hosts}
        if name not in address_of:
            raise UnknownName("host", name, address_of)
        found = self._find_machine(lambda address: address == address_of[name])
        named = next((host for host in self.hosts if host.name == name), found.host)
        return found if named == found.host else Machine(named, {})

    def ranks_of(self, name: str) -> range:
        """Return the ranks of one host."""
        before = 0
        for host in self.hosts:
            if host.name == name:
                return range(before, before + host.agents)
            before += host.agents
        raise UnknownName("host", name, [host.name for host in self.hosts])

    def this_machine(self) -> Machine:
        """Return what runs on this machine, which is found by its addresses.

        Raises:
            UsageError: nothing does, or several hosts have this machine's addresses.
        """
        here = [host for host in self.hosts if addresses.is_this_machine(host.address)]
        found = self._find_machine(addresses.is_this_machine)
        if len(here) <= 1 and (here or found.server_ports):
            return found
        own_addresses = ", ".join(addresses.reachable_addresses())
        if not here:
            raise UsageError(
                f"no host of the cluster has an address of this machine ({own_addresses}); add it, or name the host "
                "with --host"
            )
        names = ", ".join(host.name for host in here)
        raise UsageError(
            f"this machine ({own_addresses}) could be any of the hosts {names}; say which one it is by its name"
        )

    def _find_machine(self, is_there: Callable[[str], bool]) -> Machine:
        host = next((host for host in self.hosts if is_there(host.address)), None)
        return Machine(host, {i: server.port for i, server in enumerate(self.servers) if is_there(server.address)})

    def read_secret(self) -> str:
        return read_secret(self.secret_file)


def read_cluster(path: Path) -> Cluster:
    """Read a cluster file.

    Raises:
        UsageError: the file lacks something, or has an invalid entry.
    """
    try:
        table = read_toml(path)
    except OSError as e:
        raise UsageError(f"cannot read {path}: {e.strerror}; give the path of a cluster.toml") from e
    except ValueError as e:
        if "Cannot overwrite a value" in str(e):
            raise UsageError(
                f"{path} gives two of one name (line {_line_number(e)}); give each server its own name"
            ) from e
        raise UsageError(f"{path} cannot be used: {e}") from e
    _check_keys(table, _KEYS, str(path))
    if "secret_file" not in table:
        raise UsageError(f'{path} lacks secret_file; write secret_file = "secret", the same file on every host')
    hosts = tuple(_host(entry, i, path) for i, entry in enumerate(table.get("host", []), start=1))
    if not hosts:
        raise UsageError(f"{path} has no host; write a [[host]] with name, address and agents for each machine")
    servers = tuple(_server(name, address, path) for name, address in table.get("server", {}).items())
    names = [host.name for host in hosts] + [server.name for server in servers]
    for name, count in Counter(names).items():
        if count > 1:
            kind = "hosts" if name not in table.get("server", {}) else "machines"
            raise UsageError(f"{path} has several {kind} named {name!r}; give each its own name")
    _check_ports(servers, path)
    port = table.get("port", DEFAULT_PORT)
    if not 0 < port < 65536:
        raise UsageError(f"{path}: port = {port} is not a port; choose one of 1024 to 65535")
    return Cluster(hosts, path.parent / Path(table["secret_file"]).expanduser(), port, servers)


def _host(entry: Any, number: int, path: Path) -> Host:
    where = f"{path}, host {number}"
    if not isinstance(entry, dict):
        raise UsageError(f"{where} is not a table; write [[host]] above its lines")
    _check_keys(entry, _HOST_KEYS, where)
    for key in ("name", "address", "agents"):
        if entry.get(key) in (None, ""):
            raise UsageError(f"{where} ({entry.get('name', 'without a name')}) lacks {key}")
    if entry["agents"] < 1:
        raise UsageError(f"{where} ({entry['name']}) has agents = {entry['agents']}; at least 1, or remove the host")
    address, _, port = entry["address"].rpartition(":")
    if port.isdecimal() and (":" not in address or address.endswith("]")):  # (an IPv6 address has several colons)
        if not 0 < int(port) < 65536:
            raise UsageError(f"{where} ({entry['name']}): {port} in its address is not a port")
        entry = {**entry, "address": address.strip("[]"), "outer_port": int(port)}
    return Host(**entry)


def _server(name: str, address: Any, path: Path) -> Server:
    where = f"{path}, server {name}"
    if not isinstance(address, str) or not address:
        raise UsageError(f'{where} = {address!r} is no address; write {name} = "HOST:PORT", or "HOST" for any port')
    bare = ":" not in address or ("]" not in address and address.count(":") > 1)
    if bare:
        return Server(name, address)
    try:
        return Server(name, *addresses.split(address))
    except UsageError as e:
        raise UsageError(f"{where}: {e}") from e


def _check_ports(servers: Sequence[Server], path: Path) -> None:
    taken: dict[tuple[str, int], str] = {}
    for server in servers:
        other = taken.setdefault((server.address, server.port), server.name) if server.port else server.name
        if other != server.name:
            where = addresses.join(server.address, server.port)
            raise UsageError(f"{path}: servers {other} and {server.name} are both at {where}; give each its own port")


def _check_keys(table: dict[str, Any], known: dict[str, type], where: str) -> None:
    for key, value in table.items():
        if key not in known:
            raise UnknownName(f"key of {where}", key, known)
        if not isinstance(value, known[key]) or isinstance(value, bool):
            raise UsageError(f"{where}: {key} = {value!r} should be of type {known[key].__name__}")


def _line_number(error: Exception) -> str:
    found = re.search(r"line (\d+)", str(error))
    return found[1] if found else "?"
