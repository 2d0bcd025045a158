"""What supervisors and launchers know about a run, and tell each other.

Each keeps a copy of the :class:`Run`. Two copies are merged by rules that do not depend on the order, so all copies
become equal, whichever messages are lost or repeated.
"""

from __future__ import annotations

import hmac
import re
from collections import Counter
from collections.abc import Container, Iterable, Mapping, Sequence
from itertools import zip_longest
from pathlib import Path
from typing import Final, Literal

from msgspec import Struct
from msgspec.structs import replace

from stretto.core.command_secrets import hide_secrets
from stretto.core.words import Words
from stretto.launch.agent_process import RestartPolicy
from stretto.launch.endings import Ending, OpenFailure
from stretto.launch.environment import LINKS_WITH_GATEWAYS
from stretto.launch.local import LaunchOptions
from stretto.transport import addresses
from stretto.transport.gateway_lines import SHARED_GATEWAYS

NOT_BEGUN: Final = -1
"""The first host of the attempt in which a run waits for its invited machines."""


class Host(Struct, frozen=True, kw_only=True):
    """One host. The check of the host fills in the fields with defaults.

    Attributes:
        name: what ssh is given, such as ``me@lab3``.
        agents: their number. A host without agents only votes.
        python, folder: its Python, and the working folder of its agents.
        machine: what the host calls itself.
        given_address: where the user says that other hosts reach its port; port 0 if its number is the same outside.
        address: where other hosts do reach that port, as ``host:port``; empty if none does.
        port: where its supervisor listens, for the other supervisors and as the gateway to its agents.
        is_hub: whether all hosts reached that port when this one was checked, directly or through tunnels. With an
            invitation: whether any host has.
        identity: with an invitation, a random text that tells it from other machines that have had its place.
        candidates: with an invitation, the addresses at which the others try to reach its port.
        revision: how often its place was given out, and how often it has returned.
    """

    name: str
    agents: int
    python: str
    folder: str
    given_address: str = ""
    machine: str = ""
    address: str = ""
    port: int = 0
    is_hub: bool = False
    identity: str = ""
    candidates: tuple[str, ...] = ()
    revision: tuple[int, int] = (0, 0)

    @property
    def precedence(self) -> tuple[int, str, int, bool]:
        """Of two entries for one place, the greater one is in force."""
        return self.revision[0], self.identity, self.revision[1], self.is_hub


class Tunnel(Struct, frozen=True, order=True):
    """Host ``hub`` logs in to ``host`` as ``login``, so that ``port`` of that host leads to the port of the hub."""

    hub: int
    host: int
    login: str
    port: int


class Job(Struct, frozen=True, kw_only=True):
    """What the agents run. ``script`` is a path or, with ``is_module``, the name of a module.

    ``launcher``: arguments of Python before the script, if each host's only agent starts the ranks of a DDP script.
    ``command``: under ``stretto join``, the command of the user, which the script runs.
    ``resumes``: the runs whose saved states it needs.
    ``outputs``: the folders of ``--output``, relative to the working folder.
    ``has_bucket``: whether hosts without a saved state can read a backup by themselves.
    """

    script: str
    arguments: tuple[str, ...] = ()
    is_module: bool = False
    link: str = "auto"
    options: LaunchOptions = LaunchOptions()
    launcher: tuple[str, ...] = ()
    command: tuple[str, ...] = ()
    resumes: tuple[str, ...] = ()
    outputs: tuple[str, ...] = ()
    has_bucket: bool = False

    @property
    def title(self) -> str:
        """What the run is called: the first Python script of a command or else its program, or the job's script."""
        words = hide_secrets(self.command)
        name = next((word for word in words if word.endswith(".py")), (*words, self.script)[0])
        return re.sub(
            r"[^\w.-]", "_", name.rpartition(".")[2] if self.is_module and not self.command else Path(name).stem
        )

    @property
    def port_option(self) -> str:
        """The option with which the user names a port."""
        return "--port" if self.command else "--ports"

    @property
    def uses_gateways(self) -> bool:
        return not self.launcher and self.link in LINKS_WITH_GATEWAYS

    def is_input(self, path: Path) -> bool:
        """Return whether ``--copy`` may send a file without a look at the results that the hosts have."""
        return not any(map(path.is_relative_to, self.outputs)) or path in (Path(one.script) for one in self.scripts())

    def scripts(self) -> list[Job]:
        """Return the scripts that must be the same on all hosts."""
        words = [word for word in self.command if word.endswith(".py") and "{" not in word]
        return [Job(script=word) for word in words] if self.command else [self]


class Attempt(Struct, frozen=True, kw_only=True):
    """One start of all agents. When no agent has the model any more, the next attempt resumes from the checkpoint.

    Attributes:
        first: the host of the coordinator. Hosts are named by their index in :attr:`Run.hosts`.
        founders: the hosts whose agents begin together. Those of other hosts join them later.
        size: the number of agents that the run had at that time.
        restarts: counts the attempts before this one.
    """

    first: int
    founders: tuple[int, ...]
    size: int
    restarts: RestartPolicy

    @property
    def key(self) -> tuple[int, int]:
        """Identifies the attempt. Of two attempts, the one with the greater key is in force."""
        return self.restarts.deaths, self.first


class Voters(Struct, frozen=True, order=True):
    """The labels of the processes that decide who follows membership view number ``view`` of an attempt."""

    attempt: tuple[int, int] = (-1, 0)
    view: int = 0
    labels: tuple[int, ...] = ()


_PRECEDENCE: Final = ("finished", "stopped", "failed")


class Outcome(Struct, frozen=True, kw_only=True):
    """How a run has ended.

    Attributes:
        wall: when, in seconds since 1970.
        reason: why it has failed, or what has stopped it if not the user, in one line.
        cause: the lines that show the error of the script.
        first_host: the host that had rank 0 when the run finished, or the final model of ``stretto join``.
        is_before_training: whether a command has failed before its first steps. Then there is nothing to rescue.
        files, is_delivered: see :class:`HostStatus`. The first is that of ``first_host``.
        changed: what has made the command of ``stretto join`` another training than the one that the run has saved.
    """

    kind: Literal["finished", "stopped", "failed"]
    exit_code: int
    wall: float
    reason: str = ""
    cause: tuple[str, ...] = ()
    first_host: int | None = None
    is_before_training: bool = False
    files: str = ""
    is_delivered: bool = False
    changed: tuple[str, ...] = ()


def display_name_of(name: str, resumes: Sequence[str]) -> str:
    """Return the name by which the user knows a run: that of its first start, which is the last in ``resumes``."""
    return resumes[-1] if resumes else name


def is_called(part: str, name: str, resumes: Sequence[str]) -> bool:
    """Return whether the user may mean a run by this part of a name."""
    return any(part in one for one in (name, *resumes))


class Run(Struct, frozen=True, kw_only=True):
    """A run on several hosts.

    Attributes:
        name: that of its folders. Each start that continues a run has its own, so messages use :attr:`display_name`.
        ssh: the ssh command, with its options.
        files: checksums of the script and of its own modules, by path.
        hosts: only ever grows. Agents are numbered through the hosts in order.
        removed: the hosts that the user has removed for good.
        comings_and_goings: how often each host has gone or has come back. It is away while its number is odd.
        agreed: the same numbers, as far as a quorum of the hosts that were present before is known to have them.
        voters: those of the latest view that any host has seen.
        ends_at_once: whether agents that are stopped get no time to save.
        saving_error: which agent could not write its last checkpoint.
        succeeded: the agents whose scripts have exited with 0. Their hosts may be switched off before the run ends.
        invitation: the secret by which machines apply, if they are not started over ssh. Each copy then has the
            ``job``, the ``files`` and the ``routes`` of its own host.
        supersedes: the earlier runs of that invitation of which the first machine had its files when it began this one.
        routes: the addresses at which this host has reached others.
        launcher_files: under ``stretto join`` with ``--hosts`` or on one machine, checksums of the command's files
            where the user has typed it.
        copies, installs: whether it began with ``--copy`` and with ``--install``, which then hold for added hosts.
    """

    name: str
    secret: str
    ssh: str
    job: Job
    files: dict[str, str]
    hosts: tuple[Host, ...]
    attempt: Attempt
    tunnels: frozenset[Tunnel] = frozenset()
    removed: frozenset[int] = frozenset()
    comings_and_goings: dict[int, int] = {}
    agreed: dict[int, int] = {}
    voters: Voters = Voters()
    outcome: Outcome | None = None
    ends_at_once: bool = False
    saving_error: str = ""
    succeeded: frozenset[int] = frozenset()
    invitation: str = ""
    supersedes: frozenset[str] = frozenset()
    routes: dict[int, str] = {}
    launcher_files: dict[str, str] = {}
    copies: bool = False
    installs: bool = False

    @property
    def display_name(self) -> str:
        return display_name_of(self.name, self.job.resumes)

    def is_called(self, part: str) -> bool:
        return is_called(part, self.name, self.job.resumes)

    @property
    def is_invited(self) -> bool:
        return bool(self.invitation)

    @property
    def has_begun(self) -> bool:
        return self.attempt.first != NOT_BEGUN

    @property
    def is_stopped_by_user(self) -> bool:
        return self.outcome is not None and self.outcome.kind == "stopped" and not self.outcome.reason

    @property
    def vacant(self) -> frozenset[int]:
        """The places of invited machines that have not arrived."""
        return frozenset(index for index, host in enumerate(self.hosts) if self.is_invited and not host.identity)

    def index_of(self, identity: str) -> int | None:
        return next((index for index, host in enumerate(self.hosts) if host.identity == identity), None)

    def with_host(self, index: int, host: Host) -> Run:
        return replace(self, hosts=(*self.hosts[:index], host, *self.hosts[index + 1 :]))

    @property
    def size(self) -> int:
        return sum(host.agents for host in self.hosts)

    @property
    def agent_secret(self) -> str:
        """The secret of the current attempt. So agents of an earlier one, which were cut off, cannot disturb it."""
        return hmac.digest(self.secret.encode(), repr(self.attempt.key).encode(), "sha256").hex()

    @property
    def present(self) -> frozenset[int]:
        """The hosts that count toward a majority: those that are neither removed nor away."""
        return self._present_by(self.comings_and_goings)

    @property
    def present_before(self) -> frozenset[int]:
        """The same without a change that is not agreed yet. Until it is, a group needs a quorum of both lists."""
        return self._present_by(self.agreed)

    def _present_by(self, counts: Mapping[int, int]) -> frozenset[int]:
        """If all hosts are away, as when they have left together, all count again."""
        listed = frozenset(range(len(self.hosts))) - self.removed
        return frozenset(index for index in listed if counts.get(index, 0) % 2 == 0) or listed

    @property
    def have_all_left(self) -> bool:
        return all(self.comings_and_goings.get(index, 0) % 2 for index in self.present)

    def with_hosts(self, new: tuple[Host, ...]) -> Run:
        """Return the run with further hosts. They are away until a quorum meets them, so they cannot make one."""
        return replace(self.with_away(range(len(self.hosts), len(self.hosts) + len(new))), hosts=self.hosts + new)

    def with_away(self, hosts: Iterable[int]) -> Run:
        """Return the run in which these hosts are away by their own word, which needs no quorum."""
        away = {index: self.comings_and_goings.get(index, 0) | 1 for index in hosts}
        return replace(self, comings_and_goings=self.comings_and_goings | away, agreed=self.agreed | away)

    def with_present(self, hosts: Container[int]) -> Run:
        """Return the run in which these hosts are present, and the others are away."""
        counts = {index: self.comings_and_goings.get(index, 0) for index in range(len(self.hosts))}
        counts = {index: count + (count % 2 == (index in hosts)) for index, count in counts.items()}
        return replace(self, comings_and_goings={index: count for index, count in counts.items() if count})

    def address_of(self, index: int, caller: int) -> str:
        """Return where host ``caller`` reaches the port of host ``index``; empty if it has no address for that."""
        ports = [tunnel.port for tunnel in self.tunnels if (tunnel.hub, tunnel.host) == (index, caller)]
        ports += [self.hosts[index].port] * (index == caller)
        if ports:
            return addresses.join("127.0.0.1", min(ports))
        return self.routes.get(index, "") if self.is_invited else self.hosts[index].address

    def in_order_of_gateways(self, indices: Iterable[int]) -> list[int]:
        """Sort hosts: that of the coordinator if it is a hub, then the hubs, then the rest.

        The newest hub comes first, because all older hosts reach it.
        """
        hosts, first = self.hosts, self.attempt.first
        return sorted(indices, key=lambda index: (not hosts[index].is_hub, index != first, -index))

    def shared_gateways(self, indices: Iterable[int]) -> list[int]:
        """Return those of these hosts to whose gateways all agents keep lines."""
        return self.in_order_of_gateways(indices)[:SHARED_GATEWAYS]

    def labels(self, index: int) -> range:
        """Return the numbers of the agents of a host."""
        before = sum(host.agents for host in self.hosts[:index])
        return range(before, before + self.hosts[index].agents)

    def host_of(self, label: int) -> int | None:
        return next((index for index in range(len(self.hosts)) if label in self.labels(index)), None)

    def words(self, index: int) -> Words:
        """Return the words for the messages of a host."""
        return Words(
            is_joined=bool(self.job.command),
            hosts={label: host.name for at, host in enumerate(self.hosts) for label in self.labels(at)},
            own_host="" if self.is_invited else self.hosts[index].name,
        )

    def names(self, indices: Iterable[int]) -> str:
        return ", ".join(self.hosts[index].name for index in sorted(indices))

    def merge(self, other: Run) -> Run:
        """Return what both copies know together."""
        outcomes = [run.outcome for run in (self, other) if run.outcome is not None]
        return replace(
            self,
            hosts=self._merge_hosts(other.hosts),
            tunnels=self.tunnels | other.tunnels,
            removed=self.removed | other.removed,
            comings_and_goings=dict(Counter(self.comings_and_goings) | Counter(other.comings_and_goings)),
            agreed=dict(Counter(self.agreed) | Counter(other.agreed)),
            voters=max(self.voters, other.voters),
            attempt=max(self.attempt, other.attempt, key=lambda attempt: (attempt.key, attempt.founders)),
            outcome=min(
                outcomes, key=lambda one: (_PRECEDENCE.index(one.kind), bool(one.reason), one.wall), default=None
            ),
            ends_at_once=self.ends_at_once or other.ends_at_once,
            saving_error=max(self.saving_error, other.saving_error),
            succeeded=self.succeeded | other.succeeded,
        )

    def _merge_hosts(self, others: tuple[Host, ...]) -> tuple[Host, ...]:
        if not self.is_invited:
            return max(self.hosts, others, key=lambda hosts: (len(hosts), hosts[-1].name))
        places = zip_longest(self.hosts, others)
        return tuple(max(filter(None, entries), key=lambda host: host.precedence) for entries in places)


def plan_attempt(hosts: tuple[Host, ...], founders: Iterable[int], restarts: RestartPolicy) -> Attempt:
    """Return an attempt of these hosts. A host without agents gets the coordinator, whose vote then breaks ties."""
    founders = tuple(sorted(founders))
    first = min(founders, key=lambda index: (hosts[index].agents > 0, not hosts[index].is_hub))
    return Attempt(first=first, founders=founders, size=sum(host.agents for host in hosts), restarts=restarts)


type AgentState = Literal["starting", "joining", "training", "blocked", "leaving", "finished", "dead"]
"""``starting``: it begins with the other founders; ``joining``: it has yet to receive the model; ``blocked``: it waits
for a majority; ``leaving``: its script goes on after the training; ``dead``: it is not restarted.
"""


class AgentStatus(Struct, frozen=True):
    """What a supervisor says about one of its agents.

    Attributes:
        view: the number of the latest membership view that it knows.
        ending: how it has finished, if it has.
        lacks_vote: whether it is not a member yet, and its predecessor has left it no vote.
    """

    label: int
    state: AgentState
    view: int = 0
    ending: Ending | None = None
    lacks_vote: bool = False


class HostStatus(Struct, frozen=True, kw_only=True):
    """What a supervisor says about its host.

    Attributes:
        beat: how often a supervisor was started there, and how many messages the current one has sent.
        attempt: the key of the attempt that the other fields are about.
        coordinates: whether the coordinator runs there.
        is_model_lost: whether the leader there has reported that all agents with the model have died.
        open_failure: see :class:`~stretto.launch.agent_process.AgentProcess`.
        comings_and_goings: those of its copy of the run.
        knows_outcome: whether it knows that the run has ended.
        is_new: whether it has come without files of the run, and no quorum has met it since. It may have had some, and
            have forgotten that the others went on.
        is_leaving: whether its agents are about to leave the run.
        has_left: whether its agents have left the run, which goes on. This is then its last status.
        has_save: under ``stretto join``, whether it has a saved state or a backup to continue from.
        has_result: whether its command has led the run, and has saved the final model.
        files: if it can supply that model, a digest of the names, sizes and times in its folder of ``--output``.
        is_delivered: whether it knows that the first of the invited machines has got the result.
        is_flawed: whether it knows that the result of a joined run comes with an error, as for an untrained shard.
    """

    beat: tuple[int, int] = (0, 0)
    attempt: tuple[int, int] = (-1, 0)
    agents: tuple[AgentStatus, ...] = ()
    coordinates: bool = False
    is_model_lost: bool = False
    open_failure: OpenFailure | None = None
    comings_and_goings: dict[int, int] = {}
    knows_outcome: bool = False
    is_new: bool = False
    is_leaving: bool = False
    has_left: bool = False
    has_save: bool = False
    has_result: bool = False
    files: str = ""
    is_delivered: bool = False
    is_flawed: bool = False


class Message(Struct, frozen=True, tag=True):
    """What one supervisor or launcher tells another.

    Attributes:
        statuses: of the sender, and of the hosts that it has heard from lately.
        unreachable: from a launcher on a machine that is no host: the hosts that it cannot reach.
        sender: from a supervisor: its host.
    """

    run: Run
    statuses: dict[int, HostStatus] = {}
    unreachable: frozenset[int] | None = None
    sender: int | None = None
