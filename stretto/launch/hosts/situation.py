"""What follows from the statuses of the hosts. Pure logic without clock or I/O."""

from __future__ import annotations

from collections.abc import Mapping, Set
from dataclasses import dataclass

from stretto.launch.endings import unfinished_first_agent
from stretto.launch.hosts.run import AgentState, AgentStatus, HostStatus, Run
from stretto.membership.messages import COORDINATOR_LABEL


@dataclass(frozen=True, slots=True)
class Situation:
    """A run as one supervisor sees it.

    Attributes:
        statuses: of its own host, and of those that it has heard from lately.
        lost: the hosts that have been silent for long. Just after the start, a host may be in neither group.
        unreachable: the hosts that a launcher on a further machine cannot reach.
        left: those of the lost hosts that have said goodbye.
    """

    run: Run
    statuses: Mapping[int, HostStatus]
    lost: frozenset[int] = frozenset()
    unreachable: frozenset[int] = frozenset()
    left: frozenset[int] = frozenset()

    @property
    def awaited(self) -> frozenset[int]:
        """The hosts that count toward a majority."""
        return self.run.present - self.left or frozenset(self.statuses)

    @property
    def is_complete(self) -> bool:
        """Whether all awaited hosts are in contact."""
        return self.awaited <= self.statuses.keys()

    @property
    def is_refilled(self) -> bool:
        """Whether an empty machine has come with the invitation for each awaited one that is missing."""
        added = [status for index, status in self.statuses.items() if index >= self.run.attempt.size]
        missing = self.awaited.difference(self.statuses)
        return self.run.is_invited and missing <= self.lost and sum(not x.has_save for x in added) >= len(missing)

    @property
    def has_quorum(self) -> bool:
        """Whether the hosts that are in contact may go on without the others.

        More than half of the awaited hosts may. Exactly half may if they have the host of the coordinator (or else the
        oldest host), or if the launcher cannot reach the other half either. While the others may be training, a host
        that has lost its files does not count, and under ``stretto join`` they must not have most of the votes.
        """
        return self._is_quorum(self.statuses.keys(), self.run.present) and self._is_quorum(
            self.statuses.keys(), self.run.present_before
        )

    @property
    def has_majority(self) -> bool:
        """Whether they could go on without ``min_agents``, so that no other group can."""
        return self._is_majority(self.statuses.keys(), self.run.present)

    @property
    def is_list_agreed(self) -> bool:
        """Whether a quorum of the hosts that were present before knows which hosts are present now."""
        counts = self.run.comings_and_goings
        knowing = {index for index, status in self.statuses.items() if status.comings_and_goings == counts}
        return self._is_quorum(knowing, self.run.present_before)

    def _is_quorum(self, group: Set[int], present: frozenset[int]) -> bool:
        run, min_agents = self.run, self.run.job.options.min_agents
        if min_agents is not None and sum(run.hosts[index].agents for index in group) >= min_agents:
            return True
        return self._is_majority(group, present)

    def _is_majority(self, group: Set[int], present: frozenset[int]) -> bool:
        run = self.run
        awaited = present - self.left or frozenset(self.statuses)
        here = awaited & group
        if not awaited - here <= self.unreachable:
            here = frozenset(index for index in here if not self.statuses[index].is_new)
            if self._have_others_most_votes(here):
                return False
        if 2 * len(here) != len(awaited):
            return 2 * len(here) > len(awaited)
        deciding = run.attempt.first if run.attempt.first in awaited else min(awaited)
        return deciding in here or awaited - here <= self.unreachable

    def _have_others_most_votes(self, here: Set[int]) -> bool:
        """Return whether the machines of other hosts may train on by themselves, whatever supervisors conclude."""
        run, voters = self.run, self.run.voters
        if not run.job.command or voters.attempt != run.attempt.key or run.have_all_left:
            return False
        holders = [run.attempt.first if label == COORDINATOR_LABEL else run.host_of(label) for label in voters.labels]
        return 2 * sum(holder not in here and holder not in run.removed for holder in holders) > len(holders)

    @property
    def present(self) -> frozenset[int]:
        """The hosts that should count toward a majority from now on.

        Only a quorum may change them. It lets lost hosts go only while it has the model, which they might have alone.
        """
        if not self.has_quorum:
            return self.run.present
        gone = self.lost if self.is_training else frozenset()
        staying = {index for index, status in self.statuses.items() if not status.is_leaving}
        return (self.run.present | staying) - gone - self.run.removed

    @property
    def possible_savers(self) -> frozenset[int]:
        """If a joined run would begin again at its first step, the missing hosts that may have a saved state."""
        run = self.run
        if not run.job.command or run.job.has_bucket or any(status.has_save for status in self.statuses.values()):
            return frozenset()
        training = frozenset(index for index, host in enumerate(run.hosts) if host.agents)
        return training - run.removed - run.vacant - set(self.statuses)

    @property
    def missing_hubs(self) -> frozenset[int]:
        """The hubs, if all of them are lost. Other hosts then only seem lost, because nothing leads to them."""
        hubs = frozenset(index for index in self.awaited if self.run.hosts[index].is_hub)
        return hubs if hubs <= self.lost else frozenset()

    def gateways(self, caller: int) -> list[str]:
        """Return where the agents of a host look for the others. Hosts that are lost and still awaited come last."""
        order = self.run.in_order_of_gateways
        hosts = (
            *order((self.awaited - self.lost) | (self.statuses.keys() - self.run.removed)),
            *order(self.awaited & self.lost),
        )
        return list(dict.fromkeys(filter(None, (self.run.address_of(index, caller) for index in hosts))))

    @property
    def given_up(self) -> frozenset[int]:
        """The labels of the processes whose votes the training need not wait for.

        A lost host counts until a quorum has agreed to let it go: a group that is cut off misses the others one by one.
        A host that is back may lack its votes too. A coordinator is never restarted, and an agent has no vote after it
        has left the run or lost its disk.
        """
        if not self.has_quorum:
            return frozenset()
        gone = self.left | (self.lost - self.run.present - self.run.present_before)
        labels = {label for index in gone for label in self.run.labels(index)}
        labels |= {agent.label for agent in self._agents("dead")}
        # An agent that was outside of an earlier view may have become a voter since its status was sent.
        views = {0, max((agent.view for agent in self._agents("training", "blocked")), default=0)}
        labels |= {agent.label for agent in self._agents("joining") if agent.lacks_vote and agent.view in views}
        first = self.run.attempt.first
        if first in gone or (first in self.statuses and not self.has_coordinator):
            labels.add(COORDINATOR_LABEL)
        return frozenset(labels)

    @property
    def is_training(self) -> bool:
        """Whether there is a training that agents can join."""
        return bool(self._agents("training", "blocked"))

    @property
    def is_ending(self) -> bool:
        """Whether an agent is past the end of the training."""
        return bool(self._agents("leaving", "finished"))

    @property
    def has_coordinator(self) -> bool:
        first = self._current().get(self.run.attempt.first)
        return first is not None and first.coordinates

    @property
    def is_model_lost(self) -> bool:
        """Whether no agent of these hosts has the model, or is about to build it."""
        current = self._current()
        if len(current) < len(self.statuses) or self.is_ending:
            return False
        if any(status.is_model_lost for status in current.values()):
            return True
        return not self.is_training and not (self.has_coordinator and self._agents("starting"))

    @property
    def is_finished(self) -> bool:
        """Whether the script has ended on these hosts.

        An agent in an earlier view does not count. It was cut off, and the others have finished without it.
        """
        views = [agent.view for agent in self._agents("finished")]
        if not views or self._agents("leaving"):
            return False
        return all(agent.view < max(views) for agent in self._agents("starting", "training", "blocked"))

    @property
    def unfinished_first_agent(self) -> int | None:
        """The agent that had rank 0 at the last step, unless its script is known to have succeeded."""
        finished = {agent.label: agent.ending for agent in self._agents("finished")}
        return unfinished_first_agent(finished.values(), self.run.succeeded | finished.keys())

    @property
    def first_host(self) -> int | None:
        """The host that had rank 0 at the last step, or has the final model; None if the results may be anywhere."""
        if self.run.job.command:
            holders = [index for index, status in sorted(self.statuses.items()) if status.has_result or status.files]
            return max(holders, key=lambda index: self.statuses[index].has_result, default=None)
        endings = [agent.ending for agent in self._agents("finished") if agent.ending is not None]
        if not endings:
            return 0 if self.run.job.launcher else None
        return self.run.host_of(max(endings, key=lambda ending: ending.steps).first)

    @property
    def open_failure(self) -> str:
        """How the script of an agent that had joined late has failed after the last step; empty if none has."""
        endings = [agent.ending for agent in self._agents("finished")]
        for index, status in sorted(self.statuses.items()):
            if status.open_failure is not None and status.open_failure.counts(endings):
                return f"{status.open_failure.text} (on {self.run.hosts[index].name})"
        return ""

    def has_died(self, label: int) -> bool:
        """Return whether the host of an agent says that the process which had the model is gone."""
        return any(agent.label == label for agent in self._agents("joining", "dead"))

    def _current(self) -> dict[int, HostStatus]:
        return {index: status for index, status in self.statuses.items() if status.attempt == self.run.attempt.key}

    def _agents(self, *states: AgentState) -> list[AgentStatus]:
        return [agent for status in self._current().values() for agent in status.agents if agent.state in states]
