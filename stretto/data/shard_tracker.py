"""Keeps track of all shards of a script, and of the one that is being trained.

A script may create a loader for each epoch, another one for evaluation, or several that it iterates in turn. The run
has a single count of batches nevertheless. Agents that train locally use it to decide when to exchange.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

import msgspec

from stretto.data.base import BaseShard, ShardState, parse_shard_state
from stretto.data.joint_step import JointStep
from stretto.data.ledger import Ledger
from stretto.data.shard import Shard
from stretto.errors import Disagreement

type AnyShard = BaseShard[Any]


class ShardTracker:
    """The shards of one agent.

    A run that is resumed or joined may have more shards than the script has created so far. The states of these
    *future* shards are kept until the script creates them.

    Attributes:
        shards: All shards, in the order in which the script created them.
        batches_handed_out: Number of batches that this agent has drawn from the shards that were being trained.
        repeats_samples: Whether the latest batch only repeats samples of another agent, since none were left.
        joint_step: The batches of all shards in the present step.
    """

    def __init__(self) -> None:
        self.shards: list[AnyShard] = []
        self.batches_handed_out, self.repeats_samples = 0, False
        self.joint_step = JointStep()
        self._training: AnyShard | None = None
        self._last_drawn: AnyShard | None = None
        self._unused: set[int] = set()
        self._trained_alone: set[int] = set()
        """Ids of other shards that have trained a batch in a step of their own."""
        self._used_in_between: set[int] = set()
        """Ids of other shards that trained a batch since the last one of the training shard."""
        self._earlier_totals = (0, 0)
        """Batches and samples that were trained with earlier shards."""
        self._before_first_batch: tuple[tuple[int, int], ShardState | None] | None = None
        """Until the script has trained its first batch: the totals and the future shard before that batch."""
        self._future_states: list[ShardState] = []
        self._load_future: Callable[[AnyShard, ShardState], None] = lambda shard, state: None
        self._future_training: ShardState | None = None
        """The state of the shard that is being trained, if the script has not created it yet."""

    @property
    def training_shard(self) -> AnyShard | None:
        """The shard that is being trained. If several take turns, the first of them."""
        if self._training is None and self.shards:
            return self.shards[0]
        return self._training  # (compared with None, since a shard over a stream has no length)

    @property
    def batches_drawn(self) -> int | None:
        """Number of batches drawn in the whole run, equal at all agents. None if there are none."""
        return self._earlier_totals[0] + (self._training.batches_drawn if self._training is not None else 0) or None

    @property
    def batches_trained(self) -> int | None:
        """Like :attr:`batches_drawn`, without those that are not trained yet."""
        return self._earlier_totals[0] + (self._training.ledger.steps if self._training is not None else 0) or None

    @property
    def samples_trained(self) -> int:
        """Number of samples trained in the whole run."""
        return self._earlier_totals[1] + (self._training.ledger.trained_samples if self._training is not None else 0)

    @property
    def ledger(self) -> Ledger | None:
        """The ledger of the shard that is being trained, also if the script has not created it yet."""
        found = self._future_training or self.training_shard
        return None if found is None else found.ledger

    def set_ledger(self, ledger: Ledger) -> None:
        """Sets what is trained, as all agents receive it at a full synchronization with parameter servers."""
        if self._future_training is None:
            assert self.training_shard is not None and not self.training_shard.lockstep
            self.training_shard.set_ledger(ledger)
            return
        before = self._future_training.ledger
        index = next(i for i, state in enumerate(self._future_states) if state is self._future_training)
        updated = msgspec.structs.replace(self._future_training, ledger=ledger)
        self._future_training = self._future_states[index] = updated
        batches, samples = self._earlier_totals
        self._earlier_totals = (
            batches + ledger.steps - before.steps,
            samples + ledger.trained_samples - before.trained_samples,
        )

    @property
    def ledger_checksum(self) -> str:
        """A checksum that is equal at two agents if they trained the same samples of the same data."""
        training = self._future_training if self._training is None else self._training
        return training.ledger.checksum if training is not None else ""

    @property
    def batch_checksum(self) -> int:
        """See :attr:`stretto.data.BaseShard.batch_checksum`."""
        return self._training.batch_checksum if self._training is not None else 0

    def add(self, shard: AnyShard) -> None:
        """Adds a shard that the script has created."""
        self.shards.append(shard)
        if self._future_states:
            self._load_future(shard, self._future_states.pop(0))

    def commit_future(self, contributors: Collection[int]) -> None:
        """Commits the pending batches of shards that the script has not created yet."""
        training = next((i for i, state in enumerate(self._future_states) if state is self._future_training), None)
        self._future_states = [state.with_pending_committed(contributors) for state in self._future_states]
        self._future_training = None if training is None else self._future_states[training]

    def replace_shard(self, index: int, shard: AnyShard) -> None:
        """Replaces the shard at ``index`` by another one for the same data."""
        before, self.shards[index] = self.shards[index], shard
        self._training = shard if self._training is before else self._training
        self._last_drawn = shard if self._last_drawn is before else self._last_drawn
        self._unused |= {id(shard)} if id(before) in self._unused else set()

    def continues_step(self, shard: AnyShard) -> bool:
        """Whether the next batch of ``shard`` is trained together with the latest one, as with ``zip(loader, other)``.

        That is so if the latest one comes from another shard, and was not used yet. But if the script also trains
        batches of ``shard`` alone, it has skipped the latest one.
        """
        if shard is self._training or self._training is None:
            return False
        return self._last_drawn not in (None, shard) and id(shard) not in self._trained_alone

    def _joins_step(self, shard: AnyShard) -> bool:
        """Whether the batch that ``shard`` has just handed out is weighted together with the latest one.

        Unlike in :meth:`continues_step`, the training shard may come second, as in ``zip(other, loader)`` after epochs
        over ``loader`` alone. The loop over the other shard is then in progress, which it is not after a peek.
        """
        other = self._last_drawn
        if other is None or shard in self.joint_step.shards:
            return False
        if shard is self._training:
            return other is not shard and other.in_progress and id(other) not in self._trained_alone
        return self.continues_step(shard)

    def is_unused(self, shard: AnyShard) -> bool:
        """Whether the script has trained nothing since it drew the latest batch of this shard."""
        return id(shard) in self._unused

    def is_overtaken(self, shard: AnyShard) -> bool:
        """Whether another shard has handed out a batch after this one."""
        return self._last_drawn is not shard

    def has_only_peeked_at_other(self, shard: AnyShard) -> bool:
        """Whether the script has only peeked at another shard, by ``next(iter(loader))``, and has trained nothing."""
        first = self._training
        return self._before_first_batch is not None and first is not None and first is not shard and first.has_looked

    def forget_first_peek(self) -> None:
        """Undoes the choice of the training shard: the script has only peeked at that shard."""
        assert self._before_first_batch is not None
        self._earlier_totals, self._future_training = self._before_first_batch
        self._training = None
        self._last_drawn = None
        self.batches_handed_out -= 1

    def on_batch_drawn(self, shard: AnyShard, share: float) -> float:
        """Is called when a shard has handed out a batch with this weight. Returns the weight of the step."""
        if not self._joins_step(shard):
            self.joint_step.begin()
        weight = self.joint_step.add(shard, share, leads=shard is self._training) if isinstance(shard, Shard) else share
        self._last_drawn, self.repeats_samples = shard, not (weight if shard.lockstep else shard.batch_samples)
        self._unused.add(id(shard))
        if self._training is None:
            self._before_first_batch = self._earlier_totals, self._future_training
            self.set_training_shard(shard, shard.batches_in_pass)
        elif shard is self._training:
            self._used_in_between.clear()
        self.batches_handed_out += shard is self._training
        return weight

    def check_joint_step(self) -> list[int]:
        """If the latest batches are trained, marks the shards among them whose samples did not count equally."""
        return self.mark_unequal(self.joint_step.find_unequal()) if self._last_drawn is None else []

    def find_ended_early(self) -> list[int]:
        """If the latest batch is trained, returns the indices of shards that have just ended before their partner."""
        ended = self.joint_step.find_ended_early() if self._last_drawn is None else []
        return [self.shards.index(shard) for shard in ended if shard in self.shards]

    def mark_unequal(self, shards: Iterable[Shard]) -> list[int]:
        """Records that samples of these shards did not count equally. Returns the indices of those where it is new."""
        new = [shard for shard in shards if not shard.ledger.counted_unequally]
        for shard in new:
            shard.ledger = msgspec.structs.replace(shard.ledger, counted_unequally=True)
        return [self.shards.index(shard) for shard in new if shard in self.shards]

    def on_batch_used(self) -> None:
        """Is called when the script trains with the latest batch, so that it was not drawn for evaluation.

        The shard of that batch becomes the training shard if the former one has ended its pass, or if this is the
        second batch that it trains since the latest batch of the former one.
        """
        shard, self._last_drawn = self._last_drawn, None
        self._unused.clear()
        self._before_first_batch = None
        if shard is None or self._training is None or shard is self._training:
            return
        if self.joint_step.shards == [shard]:
            self._trained_alone.add(id(shard))
        if not self._training.in_progress:
            self.set_training_shard(shard, shard.batches_in_pass)
        elif id(shard) in self._used_in_between:
            self.set_training_shard(shard, 1)
        else:
            self._used_in_between.add(id(shard))

    def set_training_shard(self, shard: AnyShard, count_drawn: int = 0) -> None:
        """Counts the batches of ``shard`` from now on, and the ``count_drawn`` latest ones that it has handed out."""
        batches, samples = _totals(self._training) if self._training is not None else (0, 0)
        new_batches, new_samples = _totals(shard)
        earlier_batches, earlier_samples = self._earlier_totals
        self._earlier_totals = (
            earlier_batches + batches + count_drawn - new_batches,
            earlier_samples + samples - new_samples,
        )
        self._training, self._future_training = shard, None
        self._trained_alone.discard(id(shard))
        self._used_in_between.clear()

    def state_dict(self) -> dict[str, Any]:
        """Returns the states of all shards, and which of them is being trained."""
        index = next((i for i, shard in enumerate(self.shards) if shard is self._training), 0)
        return {"shards": [self._shard_state(shard) for shard in self.shards], "course": [index, *self._earlier_totals]}

    def _shard_state(self, shard: AnyShard) -> Any:
        # If the script has gone on to other data, it has also done what follows the pass over this shard.
        finished = shard is not self._training and not shard.in_progress
        return shard.state_dict() | ({"since": shard.ledger.completed_epochs} if finished else {})

    def load_state_dict(self, state: Mapping[str, Any], *, join: bool, renamed: Mapping[int, int] | None) -> None:
        """Continues from the state of another agent, or of a checkpoint; see :meth:`Shard.load_state_dict`.

        Shards are matched by the order in which the scripts created them.

        Raises:
            Disagreement: The data differ. If the script has not created its first shard yet, creating it raises this.
        """
        states, created, self._before_first_batch = state["shards"], len(self.shards), None
        for shard, shard_state in zip(self.shards, states, strict=False):
            shard.load_state_dict(shard_state, join=join, renamed=renamed)

        def load_future(shard: AnyShard, future_state: ShardState) -> None:
            try:
                shard.load_state_dict(msgspec.to_builtins(future_state), join=join, renamed=renamed)
            except Disagreement:
                if not (join or created) and len(self.shards) == 1:
                    raise  # (a resumed run continues with the data that it began with; later the script may use others)

        self._load_future = load_future
        self._future_states = [parse_shard_state(shard_state) for shard_state in states[len(self.shards) :]]
        index, batches, samples = state.get("course", (0, 0, 0))
        self._training = self.shards[index] if index < min(len(self.shards), len(states)) else None
        self._future_training = None
        if self._training is None and states:
            self._future_training = future = self._future_states[index - len(self.shards)]
            keeps_pending = join or renamed is not None
            batches += future.ledger.steps + (len(future.pending) if keeps_pending else 0)
            samples += future.ledger.trained_samples
        self._earlier_totals = batches, samples


def _totals(shard: AnyShard) -> tuple[int, int]:
    """Returns the number of batches and samples of a shard, equal at all agents."""
    return shard.batches_drawn if shard.lockstep else shard.ledger.steps, shard.ledger.trained_samples
