"""Hosts of a joined run are cut off, leave, lose power and lose their disks, in virtual time.

The supervisors decide with their real code. The machines are a model: they make a step if all members of their view are
in contact, and change the view by a majority of its voters, or without the votes that their supervisor has given up.
"""

import random
from collections import defaultdict
from dataclasses import dataclass
from functools import reduce
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from planned_runs import planned

from stretto.core.event_log import EventLog
from stretto.launch.hosts import host_supervisor, peers
from stretto.launch.hosts.run import AgentStatus, HostStatus, Run, Voters
from stretto.membership.messages import COORDINATOR_LABEL


@dataclass(frozen=True)
class View:
    attempt: tuple
    number: int
    members: frozenset
    has_coordinator: bool

    @property
    def voters(self):
        return (*sorted(self.members), *[COORDINATOR_LABEL] * (self.has_coordinator and len(self.members) % 2 == 0))


class Host:
    """Its disk has the ``run``, the ``notes`` and the step of the ``save``. Without ``peers`` it is off."""

    def __init__(self, world, index, run):
        self.world, self.index, self.run = world, index, run
        self.notes, self.save, self.starts, self.attempt = defaultdict(str), 0, 0, None
        self.boot()

    def boot(self):
        self.starts += 1
        self.view, self.is_starting, self.coordinates = None, False, False
        self.peers = peers.PeerSupervisors(self.run, self.index, self.starts, lambda: self.world.now)
        folder = SimpleNamespace(read_note=self.notes.__getitem__, write_note=self.notes.__setitem__)
        folder.write_line = lambda _, text: self.world.lines.append(text)
        self.supervisor = host_supervisor.HostSupervisor(folder, self.index, self.peers, EventLog(None, -1))

    def turn_off(self):
        self.run = self.peers.situation().run
        self.peers = self.view = None
        self.is_starting = self.coordinates = False

    def supervise(self, is_blocked):
        run = self.peers.situation().run
        if run.attempt.key != self.attempt:
            self.attempt, self.view, self.is_starting = run.attempt.key, None, self.index in run.attempt.founders
            self.coordinates = self.index == run.attempt.first
            self.supervisor._since.clear()
        state = "starting" if self.is_starting else "blocked" if is_blocked else "training" if self.view else "joining"
        agent = AgentStatus(self.index, state, self.view.number if self.view else 0, lacks_vote=state == "joining")
        self.peers.status = HostStatus(
            attempt=self.attempt,
            agents=(agent,),
            coordinates=self.coordinates,
            is_new=bool(self.notes["new"]),
            has_save=self.save > 0,
        )
        if self.view is not None:
            self.peers.update(replace(run, voters=Voters(self.attempt, self.view.number, self.view.voters)))
        self.supervisor._update_present(self.peers.situation())
        self.supervisor._decide(self.peers.situation())


class World:
    """``side``: the hosts beyond a partition. ``trained``: the groups that have made a step in the last second."""

    def __init__(self, size, monkeypatch):
        monkeypatch.setattr(host_supervisor, "monotonic", lambda: self.now)
        monkeypatch.setattr(peers, "make_certificate", lambda: None)
        monkeypatch.setattr(peers, "Gateway", lambda: None)
        run = planned(*[1] * size)
        self.now, self.side, self.lines, self.trained = 0, set(), [], []
        self.hosts = [Host(self, index, replace(run, job=replace(run.job, command=("sh",)))) for index in range(size)]
        self.wait(10)

    def group_of(self, host):
        is_beyond = host.index in self.side
        return [other for other in self.hosts if other.peers and (other.index in self.side) == is_beyond]

    def wait(self, seconds):
        for _ in range(seconds):
            self.now += 1
            self.trained = []
            for group in {tuple(self.group_of(host)) for host in self.hosts if host.peers}:
                self._talk(group)
                self._begin(group)
                blocked = self._train(group)
                for host in group:
                    host.supervise(host in blocked)
                self._talk(group)
            assert len(self.trained) < 2, "two groups train apart"

    def _talk(self, group):
        for one in (*group[1:], *group[1:]):
            group[0].peers.hear(one.peers.message())
            one.peers.hear(group[0].peers.message())

    def _begin(self, group):
        for first in (host for host in group if host.is_starting and host.coordinates):
            founders = [host for host in group if host.is_starting and host.attempt == first.attempt]
            seen = first.peers.situation()
            is_tired = first.supervisor._has_lasted("absent", True) and seen.has_quorum
            if len(founders) == len(seen.run.attempt.founders) or is_tired:
                save = max(host.save for host in founders)
                self._install(founders, View(first.attempt, 1, frozenset(x.index for x in founders), True))
                for host in founders:
                    host.save = save

    def _install(self, members, view):
        for host in members:
            host.view, host.is_starting = view, False

    def _train(self, group):
        """Return the hosts that wait for a majority."""
        if (view := max((x.view for x in group if x.view), key=lambda x: (x.attempt, x.number), default=None)) is None:
            return []
        members = [host for host in group if host.view == view]
        here = {host.index for host in members}
        coordinates = any(host.coordinates and host.attempt == view.attempt for host in group)
        if here != view.members:
            votes = here | {COORDINATOR_LABEL} if coordinates else here
            needed = set(view.voters) - members[0].peers.situation().given_up
            if not any(2 * len(votes & voters) > len(voters) for voters in (set(view.voters), needed)):
                return members
        elif self.now % 5 == 0 and any(host.view != view and host.attempt == view.attempt for host in group):
            members = [host for host in group if host.attempt == view.attempt]
        else:
            self.trained.append(here)
            step = max(host.save for host in members) + 1
            for host in members:
                host.save = step
            return []
        indices = frozenset(host.index for host in members)
        self._install(members, View(view.attempt, view.number + 1, indices, view.has_coordinator and coordinates))
        return []

    # The faults

    def cut(self, *side):
        self.side = set(side)

    def cut_power(self, *indices):
        for index in indices:
            self.hosts[index].turn_off()

    def leave(self, *indices):
        """SIGTERM. A machine hands its vote to the members that it reaches."""
        leaving = [self.hosts[index] for index in indices]
        for host in leaving:
            host.supervisor._give_up_vote()
        for host in leaving:
            group = self.group_of(host)
            members = [other for other in group if other.view == host.view and other is not host]
            if host.view and {host.index, *(other.index for other in members)} == host.view.members:
                indices = host.view.members - {host.index}
                self._install(members, View(host.attempt, host.view.number + 1, indices, host.view.has_coordinator))
            host.peers.status = HostStatus(has_left=True)
            self._talk(group)
            host.turn_off()

    def come_back(self, *indices):
        for index in indices:
            self.hosts[index].boot()

    def come_back_empty(self, index, told_by):
        host = self.hosts[index]
        host.run, host.save, host.notes["new"] = self.hosts[told_by].peers.situation().run, 0, "yes"
        host.attempt = host.run.attempt.key
        host.boot()


@pytest.mark.parametrize("order", ["abc", "acb", "bac", "bca", "cab", "cba"])
def test_hosts_that_all_return_continue_from_their_save_although_the_first_is_empty(order, monkeypatch):
    world = World(3, monkeypatch)
    world.wait(50)
    saved = world.hosts[1].save
    world.cut_power(0, 1, 2)
    world.hosts[0].save, world.hosts[0].notes["new"] = 0, "yes"
    for name in order:
        world.come_back("abc".index(name))
        world.wait(20)
    assert world.trained == [{0, 1, 2}] and saved < world.hosts[0].save < saved + 20


def test_an_empty_host_does_not_start_over_although_the_launcher_misses_the_other_one_too(monkeypatch):
    world = World(2, monkeypatch)
    world.cut_power(0)
    world.come_back_empty(0, told_by=1)
    world.cut_power(1)
    for _ in range(400):
        world.hosts[0].peers.hear(replace(world.hosts[0].peers.message(), unreachable=frozenset({1})))
        world.wait(1)
    assert not world.hosts[0].save and world.lines[-1].endswith("first step, run: stretto remove b run")
    world.come_back(1)
    world.wait(10)
    assert world.trained == [{0, 1}] and world.hosts[0].save > 10


def test_a_host_that_has_lost_its_disk_gives_no_majority_to_one_that_was_cut_off(monkeypatch):
    world = World(3, monkeypatch)
    world.cut(2)
    world.wait(30)
    world.cut_power(1)
    world.wait(30)
    world.cut(1, 2)
    world.come_back_empty(1, told_by=2)
    world.wait(400)
    assert world.trained == [{0}]


def test_a_first_host_that_has_left_breaks_no_tie_when_it_returns(monkeypatch):
    world = World(2, monkeypatch)
    world.leave(0)
    world.cut(0)
    world.come_back(0)
    world.wait(400)
    assert world.trained == [{1}]


def test_hosts_do_not_outvote_one_that_has_just_gone_on_with_most_votes(monkeypatch):
    world = World(3, monkeypatch)
    world.cut(2)
    world.wait(3)
    world.cut(0)
    world.wait(400)
    assert world.trained == [{0}]


@pytest.mark.parametrize("fault", [World.leave, World.cut_power])
@pytest.mark.parametrize("gone", range(3))
def test_two_of_three_hosts_that_went_together_go_on_without_the_third(fault, gone, monkeypatch):
    world = World(3, monkeypatch)
    fault(world, 0, 1, 2)
    world.come_back(*(back := {0, 1, 2} - {gone}))
    world.wait(320)
    assert world.trained == [back]


def knows_who_is_present(world, host):
    """Nobody can wait for a host that has become present unseen, if the only witness loses its disk."""
    runs = [one.run if one.peers is None else one.peers.situation().run for one in world.hosts]
    return reduce(Run.merge, runs).present <= runs[host.index].present


@pytest.mark.parametrize("seed", [*range(6), *(pytest.param(seed, marks=pytest.mark.proof) for seed in range(6, 200))])
@pytest.mark.slow
def test_no_faults_make_two_groups_train_apart_or_lose_the_last_save(seed, monkeypatch):
    draw = random.Random(seed)
    world = World(draw.choice((2, 3, 3, 4, 5)), monkeypatch)
    for _ in range(14):
        host = draw.choice(world.hosts)
        tellers = [one.index for one in world.group_of(host) if one.save and knows_who_is_present(world, one)]
        if draw.random() < 0.3:
            world.cut(*(one.index for one in world.hosts if draw.random() < 0.5))
        elif host.peers is not None:
            draw.choice((world.cut_power, world.leave))(host.index)
        elif tellers and draw.random() < 0.5:
            world.come_back_empty(host.index, draw.choice(tellers))
        else:
            world.come_back(host.index)
        world.wait(draw.choice((1, 3, 10, 20, 20, 320)))
    world.cut()
    world.come_back(*(host.index for host in world.hosts if host.peers is None))
    least = min(host.save for host in world.hosts if host.save)
    world.wait(60)
    assert world.trained == [set(range(len(world.hosts)))] and world.hosts[0].save > least + 10
