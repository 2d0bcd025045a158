"""Creates the loaders that ``agent.shard()`` returns, and lets them call the step."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any

from stretto.agent.evaluation import Evaluations
from stretto.agent.metrics import StepMeter
from stretto.agent.random_numbers import OwnRandomNumbers
from stretto.agent.servers import load_servers
from stretto.data import LoaderOptions, Shard, ShardedLoader, ShardHandle
from stretto.data.listener import ShardListener
from stretto.data.shard_tracker import AnyShard
from stretto.errors import UsageError
from stretto.training.guesses import PeekedBatches
from stretto.training.peers import Peers
from stretto.training.position import Position
from stretto.training.state import TrainingState
from stretto.training.step import Meeting, Step


@dataclass(frozen=True, slots=True)
class ShardRequest:
    """The arguments of ``agent.shard()``.

    Attributes:
        create_shard: creates the shard, from the arguments of :class:`Shard`.
        reads_dataset: whether the shard reads the samples of this agent from the script's dataset.
    """

    loader: LoaderOptions
    epochs: int
    balance: bool
    meeting: Meeting
    max_batch_size: int | None = None
    create_shard: Callable[..., Shard] = Shard
    reads_dataset: bool = True

    def matches(self, other: ShardRequest) -> bool:
        """Whether the other loader has the same data and options, so that it continues this one."""
        own, others = ((options.balance, options.meeting.every) for options in (self, other))
        return own == others and self.loader.matches(other.loader)


def _check_max_batch_size(options: ShardRequest) -> None:
    limit, batch_size = options.max_batch_size, options.loader.part_size
    if limit is not None and not options.balance:
        raise UsageError("agent.shard(): max_batch_size limits the batches of balance=True: pass both, or neither")
    if limit is not None and limit < batch_size:
        raise UsageError(
            f"agent.shard(): max_batch_size={limit} is below batch_size={batch_size}, which each agent gets until the "
            "speeds are measured: lower batch_size on all agents"
        )


class Loaders:
    """The loaders of one agent.

    Attributes:
        meters: measure the time for loading data.
        evaluations: the loops without gradients.
        random_numbers: gives this agent random numbers of its own in the loops.
    """

    def __init__(self, position: Position, state: TrainingState, peers: Peers, step: Step) -> None:
        self.position, self._state, self._peers, self.step = position, state, peers, step
        self._handles: list[tuple[ShardRequest, ShardHandle]] = []
        self.meters: list[StepMeter] = []
        self.evaluations, self.random_numbers = Evaluations(position, state), OwnRandomNumbers(position, state)

    def shard(self, options: ShardRequest) -> ShardedLoader:
        """Return a loader. See :meth:`stretto.agent.Agent.shard`."""
        if self._state.parameter_server is not None and options.balance:
            raise UsageError(
                "agent.shard(): with parameter servers faster agents get more samples anyway: leave balance out"
            )
        if options.balance and options.loader.whole_batches:
            raise UsageError(
                "agent.shard(): balance=True gives faster agents more samples of each batch, but batch_sampler, "
                "drop_last, batch_size=None, and workers that read a stream keep batches whole: leave balance out"
            )
        _check_max_batch_size(options)
        loader = self.create(ShardedLoader, options, lambda: self._iterate_without_training(options))
        loader.count_evaluation_batches = partial(self.evaluations.count_batches, options.loader, options.epochs)
        return loader

    def create[L: ShardedLoader](
        self, kind: Callable[..., L], options: ShardRequest, without_training: Callable[[], Iterator[Any]]
    ) -> L:
        """Return a loader of this kind whose batches count as steps. ``without_training`` serves evaluations."""
        loader = kind(lambda: self._find_or_create_handle(options), options.loader, options.epochs, without_training)
        self.random_numbers.add_loader(loader)
        loader.joint_step, loader.look_aside = self.position.data.joint_step, self._peek_aside
        return loader

    def _find_or_create_handle(self, options: ShardRequest) -> ShardHandle:
        """Return the shard for a loader.

        A script may create a loader for each epoch. If it has the same options as an earlier one that is not in use, it
        continues that one.
        """
        for other, handle in self._handles:
            if handle.loader is None and options.matches(other) and handle.shard.has_length_of(options.loader):
                self.step.meeting = options.meeting
                return handle
        handle = ShardHandle(self._create_shard(options, len(self._handles)))
        self._handles.append((options, handle))
        self.step.on_shard_created(handle.shard)
        return handle

    def _iterate_without_training(self, options: ShardRequest) -> Iterator[Any]:
        """Yield this agent's part of the data, for loops under ``torch.no_grad()``. It does not affect the training.

        ``update_bn()`` gets all data, so that the statistics that it computes are the same on all agents.
        """
        if self.step.guesses.is_called_by_update_bn():
            return self.evaluations.iterate(options.loader, options.epochs, whole=True)
        return self.random_numbers.in_evaluation(self.evaluations.iterate(options.loader, options.epochs, whole=False))

    def rebuild(self) -> None:
        """Replace the shards if the new strategy assigns samples in another way."""
        for index, (options, handle) in enumerate(self._handles):
            shard = handle.shard
            if (
                not isinstance(shard, Shard)
                or self._state.parameter_server is not None
                or shard.manual_commit != self._commits_after_exchange
            ):
                handle.replace_shard(self._create_shard(options, index))
                self.position.on_shard_replaced(index, handle.shard)

    @property
    def _commits_after_exchange(self) -> bool:
        """Whether an exchange decides which batches are trained. An agent alone without exchanges commits them
        itself.
        """
        return not self._peers.is_alone or self._state.synchronizer.exchanges_between_steps

    def _create_shard(self, options: ShardRequest, index: int) -> AnyShard:
        """Create the shard for a loader. ``index``: the number of the loader."""
        shard: AnyShard
        listen = partial(StepListener, self, index)
        if self._state.parameter_server is not None:
            self.step.meeting = options.meeting
            prepared, every = self._state.only_prepared, options.meeting.every
            shard = load_servers().create_shard(
                prepared, self.position, self.step, options.loader, options.epochs, every, listen
            )
        else:
            shard = self._create_synchronous_shard(options)
            shard.listener = listen(shard)
        if options.reads_dataset:
            self.random_numbers.add_shard(shard)
        return shard

    def _create_synchronous_shard(self, options: ShardRequest) -> Shard:
        """Create a shard for agents that draw their batches together."""
        position = self.position
        shard = options.create_shard(
            options.loader,
            epochs=options.epochs,
            rank=position.rank,
            size=position.size,
            members=position.members,
            allows_idle_agents=True,
            manual_commit=self._commits_after_exchange,
        )
        if options.balance:
            self.step.balance.add(shard, options.max_batch_size)
        return shard

    def take_epoch(self, index: int) -> int | None:
        """Return the script's number for the epoch of the pass that begins; None if it has none."""
        handle = self._handles[index][1]
        epoch, handle.epoch = handle.epoch, None
        is_explicit = epoch is not None or self.position.has_epoch_loop
        return epoch if is_explicit else self.step.guesses.find_epoch_variable()

    @cached_property
    def peeks(self) -> PeekedBatches:
        """Serves ``next(iter(loader))``. Most scripts never need it."""
        return self.step.guesses.Peeks(self.position, self._state)

    def _peek_aside(self, shard: AnyShard, options: LoaderOptions) -> list[Any]:
        """Return a batch in a list if the script only peeks at one, and a new pass would disturb the present one."""
        is_in_pass = shard.allows_looks and (shard.in_progress or shard.has_looked)
        return self.peeks.during_pass(shard, options) if is_in_pass else []

    def on_batch_drawn(self, shard: AnyShard, share: float) -> None:
        """A shard hands out a batch with this weight."""
        self.step.on_batch_drawn(shard, share)
        self.evaluations.on_training_batch(shard)
        for meter in self.meters:
            # (With parameter servers it would include the time for requesting samples, which counts as waiting.)
            read_seconds = sum(one.read_seconds for one in self.position.data.shards if isinstance(one, Shard))
            meter.on_batch_loaded(share, read_seconds)


class StepListener(ShardListener):
    """Passes the events of one shard on to the step.

    Args:
        index: the number of the shard's loader.
    """

    def __init__(self, loaders: Loaders, index: int, shard: AnyShard) -> None:
        self._loaders, self._shard, self._index = loaders, shard, index
        self._position, self._step = loaders.position, loaders.step

    def on_pass_start(self) -> None:
        self._step.before_pass(self._shard, self._loaders.take_epoch(self._index))

    def before_batch(self, end: bool) -> None:
        self._step.before_batch(self._shard, self._index, end=end)

    def on_batch(self, share: float) -> None:
        self._loaders.on_batch_drawn(self._shard, share)

    def on_empty_pass(self, whole: bool) -> None:
        self._step.on_epoch_skipped(self._shard, self._index, whole=whole)

    def on_left(self) -> None:
        self._step.end_of_run.on_loop_left(self._shard)

    def is_unused(self) -> bool:
        return self._step.is_unused(self._shard)

    def is_overtaken(self) -> bool:
        return self._position.data.is_overtaken(self._shard)

    def is_behind(self) -> bool:
        return self._position.is_behind

    def look_at(self) -> list[Any]:
        return self._loaders.peeks.draw(self._shard, self._shard.loader_options)
