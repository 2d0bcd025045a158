"""Simulates a few training steps with a strategy, and measures their time and traffic.

Two simplifications make this fast: an all-reduce uses fewer and larger pieces, whose costs are those of the real ones,
and batches between two exchanges are trained as one.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from functools import partial
from statistics import harmonic_mean
from typing import Any, Final

import torch

from stretto.autotune.forecast.fake_parts import FakeModel, fake_partition, with_fake_codecs
from stretto.autotune.forecast.simulated_communicator import Processor, SimulatedCommunicator
from stretto.autotune.forecast.simulated_trainers import ComputeTime, Trainer, trainer_class
from stretto.autotune.forecast.situation import Situation
from stretto.codecs import Identity
from stretto.collectives import AllReduce, round_network
from stretto.collectives.topologies import Auto, Butterfly, Native
from stretto.collectives.topologies.base import Trees, piece_size
from stretto.core import Network, Strategy
from stretto.membership import Participant, View
from stretto.parameter_server.model import Factories
from stretto.parameter_server.partition import PartitionState
from stretto.strategies.schedules import Every, repeating_period, steps_until_first_exchange
from stretto.strategies.server_options import ServerOptions
from stretto.training.buckets.bucket import plan_buckets
from stretto.transport.simulated import SimNetwork, SimulatedLink, Simulator
from stretto.transport.simulated.fake_tensor import ByteCounter

MAX_PIECES: Final = 3
"""Pieces of each part of a tensor. With three, transfers overlap nearly as well as with more."""


def with_large_pieces(
    strategy: Strategy, hosts: tuple[int, ...], nbytes: int, network: Network
) -> tuple[Strategy, int]:
    """Returns the strategy with larger pieces for tensors of up to ``nbytes``, and the real size of a piece.

    The size is 0 if the pieces did not change.
    """
    exchange = strategy.exchange
    if not isinstance(exchange, AllReduce) or strategy.codec != Identity() or len(hosts) == 1:
        return strategy, 0
    topology = exchange.topology
    if isinstance(topology, Auto):
        topology = topology.choose(hosts, nbytes, network)
    if isinstance(topology, Native) or (isinstance(topology, Butterfly) and topology.sends_whole(len(hosts), nbytes)):
        return strategy, 0
    graph = Trees.of(topology.graph(hosts))
    size = exchange.chunk or piece_size(
        nbytes, graph.trees, graph.max_depth, network, same_machine=len(set(hosts)) == 1
    )
    times = math.ceil(nbytes / graph.trees / size / MAX_PIECES)
    return (replace(strategy, exchange=replace(exchange, chunk=times * size)), size) if times > 1 else (strategy, 0)


_MIN_RANDOM_STEPS: Final = 16
_MIN_ASYNCHRONOUS_STEPS: Final = 4
"""Least number of measured steps, if their time depends on random numbers, and if agents do not step together."""


@dataclass(frozen=True, slots=True)
class SimulationResult:
    """The result of a simulated run.

    Attributes:
        seconds: of a step, as the mean over steps and agents.
        sent: bytes that an agent sends per step.
        memory: greatest number of bytes that an agent held.
        staleness: how many steps old updates are when they are applied.
        messages: number of messages of all agents in the run.
    """

    seconds: float
    sent: float
    memory: float
    staleness: float
    messages: int


@dataclass(frozen=True, slots=True)
class Timestamp:
    """The time at which an agent reached a step, and the bytes that it had sent by then."""

    time: float
    sent: int


@dataclass(frozen=True, slots=True)
class StepRange:
    """The steps to simulate: from step ``begin`` on, ``warm_up`` steps, the ``measured`` ones, and some ``after``."""

    begin: int
    warm_up: int
    measured: int
    after: int

    @classmethod
    def of(cls, strategy: Strategy, network: SimNetwork) -> StepRange:
        """Returns complete periods of the schedule, so that exchanges in progress are equal at both ends."""
        begin, window = repeating_period(strategy)
        least = _MIN_RANDOM_STEPS if network.is_random else 1
        if isinstance(strategy.exchange, ServerOptions) or strategy.beside is not None:
            random_peers = strategy.beside is not None
            least = max(least, _MIN_RANDOM_STEPS if random_peers else _MIN_ASYNCHRONOUS_STEPS)
            return cls(begin, window, window * math.ceil(least / window), window)
        if strategy.landing.behind:
            return cls(begin, window, window * math.ceil(max(least, 2 * window) / window), 0)
        return cls(begin, 0, window * math.ceil(least / window), 0)


def simulate(strategy: Strategy, situation: Situation) -> SimulationResult:
    """Trains for a few steps in virtual time."""
    strategy, batches = merge_batches(strategy)
    network = situation.network.scaled(situation.costs.share)
    steps_to_run = StepRange.of(strategy, network)
    simulator = Simulator(situation.agents, network, hosts=situation.hosts or None, native=situation.native)
    simulator.network = situation.agreed or round_network(simulator.network)
    setup = SimulationSetup(strategy, situation, simulator, batches)

    async def train(link: SimulatedLink) -> tuple[Timestamp, Timestamp]:
        trainer, communicator = setup.trainer(link)
        await trainer.begin()
        communicator.batches_drawn, timestamps = steps_to_run.begin, []
        for steps in (steps_to_run.warm_up, steps_to_run.measured, steps_to_run.after):
            for _ in range(steps):
                communicator.batches_drawn += 1
                await trainer.train_batch()
            timestamps.append(Timestamp(link.now(), simulator.bytes[link.rank]))
        return timestamps[0], timestamps[1]

    timestamps = simulator.run(train)
    per_step = 1 / (len(timestamps) * steps_to_run.measured * batches)
    return SimulationResult(
        seconds=harmonic_mean(end.time - begin.time for begin, end in timestamps) / (steps_to_run.measured * batches),
        sent=per_step * sum(end.sent - begin.sent for begin, end in timestamps),
        memory=setup.memory,
        staleness=setup.staleness,
        messages=sum(simulator.messages),
    )


def merge_batches(strategy: Strategy) -> tuple[Strategy, int]:
    """Returns a strategy that exchanges after every batch, and how many batches of the original one it replaces.

    This is possible if nothing happens between two exchanges; otherwise the number is 1.
    """
    schedule = strategy.schedule
    if not isinstance(schedule, Every) or strategy.beside is not None or strategy.landing.behind:
        return strategy, 1
    return replace(strategy, schedule=Every(1)), schedule.steps


class SimulationSetup:
    """Creates the agents of a run, and counts their memory and staleness."""

    def __init__(self, strategy: Strategy, situation: Situation, simulator: Simulator, batches: int) -> None:
        self._situation, self._batches = situation, batches
        self._memory_counters, self._partitions = list[ByteCounter](), list[PartitionState]()
        machines = situation.machines or simulator.hosts
        free = {machine: [0.0] * situation.cores for machine in machines}
        self._cores = [free[machine] for machine in machines]
        largest = max(plan.numel for plan in plan_buckets([(p.numel, torch.float32) for p in situation.parameters]))
        self._strategy, self._piece = with_large_pieces(strategy, simulator.hosts, 4 * largest, simulator.network)
        seats = tuple(
            Participant(rank + 1, rank, f"host{host}", 0, (), ()) for rank, host in enumerate(simulator.hosts)
        )
        self._view = View(1, seats, (), 1, (), 0, "", simulator.network.delay, simulator.network.rate)

    @property
    def memory(self) -> float:
        """The greatest number of bytes that an agent held, as a mean over agents."""
        return sum(counter.peak for counter in self._memory_counters) / len(self._memory_counters)

    @property
    def staleness(self) -> float:
        """How many steps old updates are when they are applied. Servers count it in pushes of all agents."""
        beside = self._strategy.beside
        if beside is not None:
            return steps_until_first_exchange(beside.schedule) if beside.behind else 0
        if not isinstance(self._strategy.exchange, ServerOptions):
            return self._strategy.landing.behind
        counts = [count for one in self._partitions for count in one.store.staleness.items()]
        late, pushes = sum(tau * times for tau, times in counts), sum(times for _, times in counts)
        return late / max(1, pushes) / self._situation.agents

    def trainer(self, link: SimulatedLink) -> tuple[Trainer, SimulatedCommunicator]:
        """Returns the training loop and the communicator of one agent."""
        situation, memory_counter = self._situation, ByteCounter()
        self._memory_counters.append(memory_counter)
        processor = Processor(link, situation.costs, self._cores[link.rank], self._piece)
        strategy = with_fake_codecs(self._strategy, situation.costs, processor.work, memory_counter)
        makers = Factories(partial(self._make_partition, memory_counter), strategy=lambda text: strategy)
        communicator = SimulatedCommunicator(link, self._view, processor, situation.costs.order, makers)
        model = FakeModel(situation.parameters, situation.buffers, memory_counter)
        compute_time = ComputeTime(
            link, self._batches * situation.compute[link.rank], situation.costs.touched, memory_counter
        )
        return trainer_class(strategy)(strategy, model, compute_time, communicator), communicator

    def _make_partition(self, *arguments: Any) -> PartitionState:
        made = fake_partition(*arguments)
        self._partitions.append(made)
        return made
