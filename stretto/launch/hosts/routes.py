"""Finds out how the hosts of a run reach each other, by trying the connections that the run will use.

Each host has one port, where its supervisor runs a gateway (:mod:`stretto.transport.gateway`). A run needs a *hub*: a
host whose port all other hosts reach. If there is none, a host that can log in to the others becomes one, by opening
ssh tunnels (:mod:`.tunnels`).
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from stretto.errors import UsageError
from stretto.launch.hosts import ssh
from stretto.launch.hosts.remote import PORTS
from stretto.launch.hosts.requests import Opened, OpenTunnels, Probe, Reached, Target
from stretto.launch.hosts.run import Host, Job, Run, Tunnel
from stretto.launch.hosts.ssh import Session, for_all
from stretto.transport import addresses


@dataclass(frozen=True, slots=True)
class Candidate:
    """A host that the others may reach at these ``targets``, the most likely one first."""

    index: int
    host: Host
    targets: tuple[Target, ...]


@dataclass(frozen=True, slots=True)
class _Reach:
    """The target of a candidate that most hosts reach, and the hosts that do not."""

    candidate: Candidate
    target: Target
    missing: tuple[int, ...]


class Routes:
    """The routes between hosts, which are named by their index in the run.

    Args:
        hosts: all hosts, also those of the run that do not answer.
        sessions: the connections to those that do.
        command: the ssh command.
        run: the run that hosts are added to, if it has begun.
    """

    def __init__(
        self, hosts: Sequence[Host], sessions: Mapping[int, Session], job: Job, command: str, run: Run | None
    ) -> None:
        self._hosts, self._sessions, self._job, self._command, self._run = hosts, sessions, job, command, run
        self._failed_logins: list[str] = []

    def find(self, new: Sequence[Candidate], say: Callable[[str], None]) -> tuple[tuple[Host, ...], frozenset[Tunnel]]:
        """Return the new hosts with their addresses, and the tunnels that they need.

        Raises:
            UsageError: no host can be the hub, or a DDP script cannot connect its ranks.
        """
        reaches = self._find_reaches([*self._hubs_of_run(), *new])
        if not self._job.uses_gateways:
            self._check_direct(reaches)
        hubs, tunnels = [one.candidate.index for one in reaches if not one.missing], frozenset[Tunnel]()
        for one in reaches:
            if one.missing and one.candidate in new and one.candidate.host.given_address:
                say(f"{self._describe(one)}; check --address, and that it leads to port {one.candidate.host.port}")
        if not hubs:
            hub, tunnels = self._find_tunnels(reaches)
            hubs, callers = [hub], self._names(tunnel.host for tunnel in tunnels)
            say(f"no host has a port that all others reach, so {self._names(hubs)} opens ssh tunnels to {callers}")
        if len(hubs) == 1 and self._run is None and len(self._hosts) > 2:
            say(f"the hosts reach each other through {self._names(hubs)}, so the run cannot continue without it")
        return tuple(self._with_address(one, hubs) for one in reaches if one.candidate in new), tunnels

    def has_hub(self) -> bool:
        """Return whether all hosts of the run reach one of its hubs now."""
        return any(not one.missing for one in self._find_reaches(self._hubs_of_run()))

    def _hubs_of_run(self) -> list[Candidate]:
        if (run := self._run) is None:
            return []
        return [
            Candidate(index, run.hosts[index], (Target(run.hosts[index].address, supervisor=index),))
            for index in run.shared_gateways(run.present & self._sessions.keys())
            if run.hosts[index].is_hub
        ]

    def _find_reaches(self, candidates: Sequence[Candidate]) -> list[_Reach]:
        reached = self._probe(dict.fromkeys(self._sessions, tuple(one.targets[0] for one in candidates)))
        unsure = [one for one in candidates if self._reach(one, one.targets[0], reached).missing]
        more = self._probe(dict.fromkeys(self._sessions, tuple(other for one in unsure for other in one.targets[1:])))
        reached = {index: reached[index] | more[index] for index in reached}
        return [
            min((self._reach(one, target, reached) for target in one.targets), key=lambda reach: len(reach.missing))
            for one in candidates
        ]

    def _reach(self, candidate: Candidate, target: Target, reached: Mapping[int, frozenset[Target]]) -> _Reach:
        known = {tunnel.host for tunnel in self._run.tunnels if tunnel.hub == candidate.index} if self._run else set()
        missing = [
            index for index in reached if index not in {candidate.index, *known} and target not in reached[index]
        ]
        return _Reach(candidate, target, tuple(missing))

    def _probe(self, targets: Mapping[int, Sequence[Target]]) -> dict[int, frozenset[Target]]:
        """Return which of its targets each host reaches."""

        def ask(index: int) -> frozenset[Target]:
            return self._sessions[index].ask(Probe(tuple(targets[index]), self._run), Reached).targets

        return dict(zip(targets, for_all(ask, targets), strict=True))

    def _with_address(self, reach: _Reach, hubs: Sequence[int]) -> Host:
        is_reached = len(reach.missing) < len(self._sessions) - 1 or not reach.missing
        address = reach.target.address if is_reached else ""
        return replace(reach.candidate.host, address=address, is_hub=reach.candidate.index in hubs)

    def _check_direct(self, reaches: Sequence[_Reach]) -> None:
        """Without gateways, one host of each pair must reach the other one; for a DDP script, both must."""
        problems = [self._describe(one) for one in reaches if one.missing]
        blocked = {(caller, one.candidate.index) for one in reaches for caller in one.missing}
        if not self._job.launcher and any(pair[::-1] in blocked for pair in blocked):
            raise UsageError(
                f"{'; '.join(problems)}. With --link {self._job.link}, the agents must reach each other at their own "
                "addresses and ports. Leave --link out; then one port on one host is enough"
            )
        if self._job.launcher and problems:
            raise UsageError(
                f"{'; '.join(problems)}. The ranks of a DDP script must reach each other at their own addresses and at "
                "all ports, as in a VPN. Behind firewalls or NAT, run the training of one machine with stretto join, "
                "which needs one port on one machine"
            )

    def _find_tunnels(self, reaches: Sequence[_Reach]) -> tuple[int, frozenset[Tunnel]]:
        """Return a host that can open tunnels to all hosts that do not reach it, and these tunnels."""
        for one in sorted(reaches, key=lambda one: len(one.missing)):
            tunnels = self._try_tunnels(one, {index: self._hosts[index].name for index in one.missing})
            rest = set(one.missing) - {tunnel.host for tunnel in tunnels}  # (only this machine may know an alias)
            tunnels |= self._try_tunnels(one, {i: ssh.resolve(self._command, self._hosts[i].name) for i in rest})
            if len(tunnels) == len(one.missing):
                return one.candidate.index, tunnels
        if self._job.options.ports:
            opening = f"open TCP port {reaches[-1].candidate.host.port}"
        else:
            opening = f"open a TCP port, and name it with {self._job.port_option}"
        raise UsageError(
            f"no host can be reached by all others: {'; '.join(map(self._describe, reaches))}. On one host, {opening}. "
            "If that port is mapped to another address or number, as in a rented container, name that with "
            "--address HOST=ADDRESS:PORT. Or give one host a key for ssh to the "
            f"others{f' ({self._failed_logins[0]})' if self._failed_logins else ''}"
        )

    def _try_tunnels(self, hub: _Reach, logins: Mapping[int, str]) -> frozenset[Tunnel]:
        """Return the tunnels through which these hosts reach the hub."""
        if not logins or not ssh.is_openssh(self._command):
            return frozenset()
        index, host = hub.candidate.index, hub.candidate.host
        tunnels = [Tunnel(index, other, login, random.choice(PORTS)) for other, login in logins.items()]
        errors = self._sessions[index].ask(OpenTunnels(self._command, host.port, tuple(tunnels)), Opened).errors
        self._failed_logins += [f"on {host.name}, ssh to {error}" for error in errors]
        ends = {one.host: [replace(hub.target, address=addresses.join("127.0.0.1", one.port))] for one in tunnels}
        reached = self._probe(ends)
        return frozenset(tunnel for tunnel in tunnels if reached[tunnel.host])

    def _describe(self, reach: _Reach) -> str:
        tried = [one.address for one in reach.candidate.targets if not _is_loopback(one.address)]
        where = f" at {' or '.join(tried)}" if tried else ""
        return f"{self._names(reach.missing)} cannot connect to {reach.candidate.host.name}{where}"

    def _names(self, indices: Iterable[int]) -> str:
        return ", ".join(self._hosts[index].name for index in sorted(indices))


def _is_loopback(address: str) -> bool:
    return not address or addresses.split(address)[0] in ("127.0.0.1", "::1")
