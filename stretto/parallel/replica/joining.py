"""``stretto.join(replica=...)``: makes this process one of several that form an agent."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import NoReturn
from zlib import crc32

from stretto.agent.agent import Agent
from stretto.agent.join import join_as_agent
from stretto.agent.own_device import choose_device
from stretto.core.logging import logger
from stretto.errors import TurnedAway
from stretto.launch.environment import ProcessIdentity, read_identity, read_local_rank
from stretto.parallel.process_group import ParallelLayout
from stretto.parallel.replica import processes
from stretto.parallel.replica.parts import add_to_replica
from stretto.transport.addresses import machine_id


def join(link: str | None, replica: str, environ: Mapping[str, str], *, spread: bool, gpus: bool) -> Agent:
    """Return the agent of this process. The arguments are those of ``stretto.join()``."""
    layout, identity = ParallelLayout.parse(replica), read_identity(environ)
    agent = (_join_spread if spread else _join_local)(layout, identity, link, environ)
    agent.local_rank, team = read_local_rank(environ), agent.team
    assert team is not None
    if gpus:
        number = agent.local_rank if spread else agent.local_rank * team.layout.size + team.rank
        agent.device = choose_device(number, environ)
        team.use_device(agent.device, crc32(machine_id().encode()))
    return agent


def _join_local(
    layout: ParallelLayout, identity: ProcessIdentity, link: str | None, environ: Mapping[str, str]
) -> Agent:
    """Start the other processes of this agent, or join the process that has started this one."""
    member = processes.read_member(environ)
    can_return = member is not None or processes.read_addresses(identity, layout)
    agent = join_as_agent(identity, link, if_late=None if can_return else _exit_too_late)
    if member is None:
        add_to_replica(agent, processes.start_replica(agent, layout, identity, environ))
    else:
        add_to_replica(agent, processes.join_replica(agent, member))
    return agent


def _join_spread(
    layout: ParallelLayout, identity: ProcessIdentity, link: str | None, environ: Mapping[str, str]
) -> Agent:
    """Become a part of an agent that consists of several of the launcher's processes, also after a restart."""

    def join_run(own_environ: Mapping[str, str]) -> Agent:
        return join_as_agent(read_identity(own_environ), link)

    def return_as_follower(_: int | None) -> Agent:
        assert former is not None
        return processes.join_as_follower(former, layout, identity, environ, join_run)

    former = processes.read_spread_process(identity)
    if_late = _exit_too_late if former is None else return_as_follower if former.number else None
    agent = join_as_agent(identity, link, if_late=if_late)
    if agent.team is not None:
        return agent
    if former is not None and agent.is_waiting:
        return processes.join_as_first(agent, former, layout)
    return processes.group_processes(agent, layout, identity, environ, join_run)


def _exit_too_late(label: int | None) -> NoReturn:
    """End this process, because an agent of several processes cannot join a training that has begun."""
    logger.warning(
        f"agent {label} has several processes, and cannot join again: the others continue without it. Such an agent "
        "returns only if `stretto run` restarts it while the others train"
    )
    sys.exit(TurnedAway.exit_code)
