"""Loops over the data in an agent of several processes. The first process has the loader, and the others follow it.

The first process sends each batch to the others. It also tells them of everything else in its loader that needs all
processes: an exchange that is due between two batches, and a checkpoint. Each message says where the run is, so all
processes count the same batches, and their strategies exchange at the same ones.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple, cast

import torch

from stretto.agent.components import AgentComponents
from stretto.core.allocator import discard_pages
from stretto.core.registry import parse
from stretto.data import ShardedLoader
from stretto.errors import UsageError
from stretto.parallel import ReplicaGroup
from stretto.parallel.batches import receive_value, send_value
from stretto.parallel.generators import get_generator_states, load_generator_states
from stretto.training.local.synchronizer import LocalTrainingSynchronizer
from stretto.training.position import FirstProcess

_SYNCHRONIZED_BATCHES: Final = 8
"""Copies of parameters are made equal before this many batches after a change of members. Processes notice it late."""


class _Message(NamedTuple):
    """What the first process tells the others.

    Attributes:
        event: ``"batch"``, ``"end"`` (of the loop), ``"epoch"``, or one of
            :attr:`TrainingState.tell_other_processes`.
        position: where the run is.
        strategy, switch_pending: the present strategy, and whether it is about to change.
        skips_epochs: whether the script passes through epochs that are trained.
        recorded_means: what the next calls of ``agent.mean()`` return, if they were made in such an epoch.
    """

    event: str
    position: FirstProcess
    strategy: str
    switch_pending: bool
    skips_epochs: bool
    recorded_means: list[Any]


class _Batch(NamedTuple):
    """What follows the message of a batch, or of the end of a loop.

    Attributes:
        samples: how many the loader has put into the batch, if that is known.
        weight: the weight of the gradients in the mean over agents.
        copies_differ: whether to make parameters equal of which several processes have a copy.
        is_settled: whether all agents have the same weights.
        of_loader: the attributes of the loader that the other processes have too.
    """

    batch: Any
    samples: int | None
    weight: float
    generator_states: list[Any]
    copies_differ: bool
    is_settled: bool
    of_loader: dict[str, Any]


class BatchSender:
    """The first process's side."""

    def __init__(self, components: AgentComponents, team: ReplicaGroup) -> None:
        self._components, self._team = components, team
        self._world_number, self._unequal_batches = components.position.world.number, 0
        if team.leads:
            components.state.tell_other_processes = self._tell

    def share(self, loader: ShardedLoader) -> None:
        """Let a loader send its batches to the other processes."""
        send_value(_describe(loader, with_length=True))
        loader.transform = lambda batches: self._send_batches(batches, loader)

    def send_epochs(self, epochs: Iterator[int]) -> Iterator[int]:
        """Yield the numbers of epochs, and send them to the other processes."""
        for epoch in epochs:
            self._tell("epoch", epoch)
            yield epoch
        self._tell("epoch")

    def _send_batches(self, batches: Iterator[Any], loader: ShardedLoader) -> Iterator[Any]:
        for batch in batches:
            samples = loader.shard.batch_samples
            self._send("batch", batch, samples, _describe(loader, with_length=False))
            yield self._team.take_part(batch, samples)
        self._send("end", None, None, _describe(loader, with_length=True))
        self._team.end_loop()

    def _send(self, event: str, batch: Any, samples: int | None, of_loader: dict[str, Any]) -> None:
        step, differ = self._components.step, self._copies_differ()
        _discard_exchanged(self._components)
        states = get_generator_states()
        self._tell(event, _Batch(batch, samples, step.weight.value, states, differ, step.settled, of_loader))
        self._team.seed_device()
        if differ:
            self._team.synchronize_copies()

    def _copies_differ(self) -> bool:
        """If agents have joined or left, the last exchange may have had other results in other processes."""
        number, strategy = self._components.position.world.number, self._components.state.switch_request.strategy
        differ = number != self._world_number or self._team.copies_may_differ(strategy)
        self._world_number = number
        self._unequal_batches = _SYNCHRONIZED_BATCHES if differ else self._unequal_batches - 1
        return self._unequal_batches > 0

    def _tell(self, event: str, content: _Batch | int | None = None) -> None:
        state, step = self._components.state, self._components.step
        position = self._components.position.for_other_processes(in_step=not state.synchronizer.uses_servers)
        request, skips = state.switch_request, step.skipped_epochs.in_progress
        message = _Message(event, position, request.strategy, request.announced, skips, state.recorded_means.to_replay)
        send_value([message, content])


def _discard_exchanged(components: AgentComponents) -> None:
    """Free the buckets of pseudo-gradients until the next exchange. They are twice as large as this process's part.

    A large undivided model is streamed through small buffers instead. A split model is not, because the update of an
    agent that dies would then reach only a part of the model.
    """
    synchronizer = components.state.synchronizer
    if isinstance(synchronizer, LocalTrainingSynchronizer) and synchronizer.in_sync:
        for bucket in synchronizer.buckets:
            discard_pages(bucket.local_elements)
            discard_pages(bucket.mean_elements)


def _describe(loader: ShardedLoader, *, with_length: bool) -> dict[str, Any]:
    described = {name: getattr(loader, name) for name in ("batch_size", "epoch", "is_last_batch")}
    with suppress(TypeError):  # (a stream has no length)
        described |= {"length": len(loader)} if with_length else {}
    return described


class BatchReceiver:
    """The side of each other process."""

    def __init__(self, components: AgentComponents, team: ReplicaGroup) -> None:
        self._components, self._team = components, team
        self._strategy = ("", "")
        """The last strategy of the first process, and what this one uses then."""
        self._has_trained = False
        self._streams = (0, 0)
        """The random numbers of the present training batch, which an evaluation may interrupt."""

    def make_loader(self, dataset: Any) -> ShardedLoader:
        """Return a loader that yields the batches of the first process."""
        self._components.switcher.follows_first_process = True
        return cast(ShardedLoader, _FollowingLoader(self, dataset, receive_value()))

    def receive_epochs(self) -> Iterator[int]:
        """Yield the numbers of the first process's epochs."""
        self._components.resume()
        while True:
            message, epoch = receive_value()
            self._follow(message)
            if epoch is None:
                return
            yield epoch

    def receive_batches(self, of_loader: dict[str, Any]) -> Iterator[Any]:
        """Yield the batches of one loop. ``of_loader`` is kept up to date."""
        step, trains, has_batches = self._components.step, torch.is_grad_enabled(), False
        if trains:
            self._components.resume()
        while True:
            event, sent = self._receive()
            of_loader |= sent.of_loader
            if event == "end":
                break
            streams = self._team.random_streams(divided=self._team.divides_batches)
            self._adopt(sent, streams)
            if trains:
                _discard_exchanged(self._components)
                self._streams = streams
                self._has_trained = has_batches = True
                step.begin()
                step.weight.set(sent.weight)
            yield self._team.take_part(sent.batch, sent.samples)
        if has_batches and (sent.is_settled or self._components.state.synchronizer.uses_servers):
            step.synchronize()
        if has_batches:
            step.weight.end_pass()
        self._streams = (0, 0) if trains else self._streams
        self._adopt(sent, self._streams)
        self._team.end_loop()

    def _receive(self) -> tuple[str, _Batch]:
        """Do what the first process does, until it sends a batch or ends the loop."""
        step, state = self._components.step, self._components.state
        while True:
            message, batch = receive_value()
            self._follow(message)
            if batch is not None:
                return message.event, batch
            if message.event == "checkpoint":
                self._components.checkpointer.save_now()
            elif message.event == "wait":
                step.wait_for_exchange()
            elif not state.synchronizer.uses_servers and (self._has_trained or message.event == "last exchange"):
                step.run(state.synchronizer.before_batch(message.event == "last exchange"))

    def _follow(self, message: _Message) -> None:
        components, skipped_epochs = self._components, self._components.step.skipped_epochs
        skipped_epochs.begin() if message.skips_epochs else skipped_epochs.end()
        if message.strategy and message.strategy != self._strategy[0]:
            self._strategy = message.strategy, str(self._team.adapt_strategy(parse(message.strategy, "strategy")))
        request = components.state.switch_request
        if request.others_use and message.event == "batch":  # (this agent is about to join)
            strategy, request.others_use = request.others_use, ""
            components.switcher.adopt(strategy, joining=True)
        if not request.others_use:
            components.switcher.follow(self._strategy[1], switch_pending=message.switch_pending)
        components.position.on_first_process_advanced(message.position)
        components.state.recorded_means.to_replay = message.recorded_means

    def _adopt(self, sent: _Batch, streams: tuple[int, int]) -> None:
        if sent.copies_differ:
            self._team.synchronize_copies()
        load_generator_states(sent.generator_states, *streams)
        self._team.seed_device()


class _FollowingLoader:
    """The loader of a process that gets its batches from the first process of its agent."""

    def __init__(self, receiver: BatchReceiver, dataset: Any, of_loader: dict[str, Any]) -> None:
        self._receiver, self._of_loader = receiver, of_loader
        self.dataset = dataset.dataset if isinstance(dataset, torch.utils.data.DataLoader) else dataset
        self.sampler = getattr(dataset, "sampler", None)

    def __iter__(self) -> Iterator[Any]:
        return self._receiver.receive_batches(self._of_loader)

    def __len__(self) -> int:
        if "length" not in self._of_loader:
            raise TypeError("the data has no length, so the number of steps is not known")
        return int(self._of_loader["length"])

    def set_epoch(self, epoch: int) -> None:
        """Do nothing: the first process chooses the samples."""

    def __getattr__(self, name: str) -> Any:
        if name in self._of_loader:
            return self._of_loader[name]
        if not hasattr(ShardedLoader, name):
            raise AttributeError(name)
        raise UsageError(
            f"the loader's {name} is known only in the first process of an agent: use it where agent.team.leads is True"
        )
