"""The iterable that ``agent.shard()`` returns. It stays valid when the strategy changes."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from typing import Any

import torch

from stretto.core.logging import logger
from stretto.data.base import BaseShard, ShardProgress
from stretto.data.joint_step import JointStep
from stretto.data.ledger import Ledger
from stretto.data.loader_options import LoaderOptions


class ShardHandle:
    """Holds the current shard of a dataset, which changes with the strategy.

    A script may create a new loader for each epoch. Loaders of the same dataset share one handle, one after the other.

    Attributes:
        shard: The current shard.
        loader: The loader that iterates the shard, if any.
        epoch: What the script has passed to ``set_epoch()`` for the next pass.
    """

    def __init__(self, shard: BaseShard[Any]) -> None:
        self.shard = shard
        self.loader: ShardedLoader | None = None
        self.epoch: int | None = None

    def replace_shard(self, shard: BaseShard[Any]) -> None:
        """Continues with another shard from the next batch on."""
        shard.continue_from(self.shard)
        self.shard = shard


class ShardedLoader:
    """An iterable over this agent's batches; see :class:`~stretto.data.base.BaseShard`.

    If gradients are disabled (``torch.no_grad()``), a loop yields this agent's part of the dataset for evaluation
    (:mod:`stretto.data.evaluation`). It does not count as training.

    Args:
        find_handle: Returns a handle for this dataset that no other loader uses.
        options: What to read, and how.
        epochs: Epochs per pass.
        evaluation_batches: Returns this agent's part of the dataset for evaluation.

    Attributes:
        transform: Applied to the iterator over the batches.
        around_training: Applied to it before, if the loop trains.
        look_aside: Returns a batch in a list if the script only peeks at one, and no pass is to begin for that.
        count_evaluation_batches: Returns the number of this agent's batches in an evaluation, if that is known.
        joint_step: The batches of all loaders of the agent in the present step.
    """

    def __init__(
        self,
        find_handle: Callable[[], ShardHandle],
        options: LoaderOptions,
        epochs: int,
        evaluation_batches: Callable[[], Iterator[Any]],
    ) -> None:
        self._find_handle, self._options, self._epochs = find_handle, options, epochs
        self._evaluation_batches = evaluation_batches
        self._handle = find_handle()
        self.transform: Callable[[Iterator[Any]], Iterator[Any]] = iter
        self.joint_step = JointStep()
        self.around_training: Callable[[Iterator[Any]], Iterator[Any]] = iter
        self.look_aside: Callable[[BaseShard[Any], LoaderOptions], list[Any]] = lambda shard, options: []
        self.count_evaluation_batches: Callable[[], int | None] = lambda: None
        self._reported_length: int | None = None
        self._evaluated_length: int | None = None
        self._has_warned_of_length = False

    def __iter__(self) -> Iterator[Any]:
        return self.transform(self._batches())

    def _batches(self) -> Iterator[Any]:
        if not torch.is_grad_enabled():
            yield from self._counted(self._evaluation_batches())
        elif peeked := self.look_aside(self.shard, self._options):
            yield from peeked
        else:
            with closing(self._training_batches()) as batches:
                yield from self.around_training(batches)

    def _counted(self, batches: Iterator[Any]) -> Iterator[Any]:
        count = 0
        for batch in batches:
            count += 1
            yield batch
        self._evaluated_length = count
        self._compare_lengths()

    def _compare_lengths(self) -> None:
        """Warns if ``len()`` has returned more batches than an evaluation had. Scripts divide their loss by it."""
        reported, evaluated = self._reported_length, self._evaluated_length
        if reported is not None and evaluated is not None and evaluated < reported and not self._has_warned_of_length:
            self._has_warned_of_length = True
            logger.warning(
                f"len(loader) is {reported:,}, but this agent's part of the evaluation has only {evaluated:,} "
                f"{'batch' if evaluated == 1 else 'batches'}. If the script divides by len(loader), count the samples "
                "instead, and add up both numbers with agent.sum()"
            )

    def _training_batches(self) -> Generator[Any]:
        if self._handle.loader not in (None, self) or not self.shard.has_length_of(self._options):
            self._handle = self._find_handle()
        handle = self._handle
        handle.loader = self
        shard = handle.shard
        shard.loader_options, shard.epochs = self._options, self._epochs
        try:
            while True:
                shard = handle.shard
                yield from shard
                if shard is handle.shard:  # (else the strategy has changed, and the new shard continues the pass)
                    return
        finally:
            if not handle.shard.in_progress:
                handle.loader = None

    def set_epoch(self, epoch: int) -> None:
        """Names the epoch of the next loop, like ``DistributedSampler.set_epoch()``.

        The order of the samples does not depend on it: every epoch is reshuffled anyway. It lets a restarted script
        begin at any epoch that the run has reached, as in ``for epoch in range(start_epoch, n)``. A variable that is
        named ``epoch`` has the same effect.
        """
        self._handle.epoch = epoch

    def __len__(self) -> int:
        """The number of training steps, which is the same on all agents.

        Under ``torch.no_grad()``, a loader that has not trained returns the number of this agent's batches instead.
        """
        is_for_evaluation = not (torch.is_grad_enabled() or self.shard.batches_drawn)
        if is_for_evaluation and (own := self.count_evaluation_batches()) is not None:
            return own
        self._reported_length = len(self.shard)
        self._compare_lengths()
        return self._reported_length

    @property
    def dataset(self) -> Any:
        """The whole dataset, as in ``DataLoader``."""
        return self._options.dataset

    @property
    def batch_size(self) -> int | None:
        """The batch size per agent, or None if it varies."""
        return self._options.batch_size if self._options.batch_sampler is None else None

    @property
    def sampler(self) -> Any:
        """The sampler of the ``DataLoader`` that this loader was made from.

        Scripts may call its ``set_epoch()``, which is not necessary.
        """
        return self._options.sampler if self._options.loader is None else self._options.loader.sampler

    @property
    def shard(self) -> BaseShard[Any]:
        """The current shard."""
        return self._handle.shard

    @property
    def ledger(self) -> Ledger:
        """What is trained, as of the last commit."""
        return self.shard.ledger

    @property
    def epoch(self) -> int:
        """The epoch of the latest batch."""
        return self.shard.epoch

    @property
    def is_last_batch(self) -> bool:
        """Whether the latest batch is the last of the pass, if no sample has to be assigned again."""
        return self.shard.is_last_batch

    @property
    def batches_drawn(self) -> int:
        """Number of batches so far, over all epochs."""
        return self.shard.batches_drawn

    @property
    def sample_progress(self) -> tuple[int, int]:
        """Samples committed over all epochs, when the latest batch was handed out and now. Equal at all agents."""
        return self.shard.sample_progress

    @property
    def loss_weight(self) -> float:
        """The factor for the loss of the latest batch, if the step also trains batches of other loaders.

        It is 1 unless their batches are divided among the agents in other proportions. Read it when all are drawn.
        """
        return self.joint_step.loss_weight(self.shard)

    @property
    def lockstep(self) -> bool:
        """Whether all agents have drawn the same number of batches at any step."""
        return self.shard.lockstep

    def progress(self) -> ShardProgress:
        """Returns the current epoch and the number of committed steps and samples."""
        return self.shard.progress()

    def proof(self) -> str:
        """Returns what the ledger proves, such as ``60,000 samples, each exactly once; ledger 5f3a0c97d2e1``."""
        return self.shard.proof()
