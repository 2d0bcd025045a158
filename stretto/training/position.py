"""The position of a run: how many steps it has made, which agents take part, and which samples are trained.

Only :class:`Position` changes any of this, and each of its methods is named after the event that causes the change. It
exchanges nothing. All agents stay at the same position because they see the same events in the same order.

Four counters mean different things. :mod:`stretto.training.loops` has examples.

* ``run_steps``: what ``agent.steps`` shows. The kind of loop says who counts it (:mod:`stretto.training.loops`).
* ``committed_steps``: the batches of each agent that exchanges have put into the weights of all agents. Without a
  loader, the number of exchanges, except those that extend a step.
* ``batches_drawn``: the batches that each agent has got from its loaders. ``ledger.steps`` of a shard says how many of
  that shard's batches are committed.
* ``optimizer_steps``: the calls of ``step()`` of all prepared optimizers in this process. It is not saved, and may
  differ between agents.

A shard (:mod:`stretto.data`) counts the batches that it hands out. They count as trained when :class:`Position` commits
them. Only an agent that makes no exchanges lets its shards commit each batch themselves.

A sample is trained when the optimizer step that contains it is in the weights. Until that step its batch is *open*.
Exchanges of weights and parameter servers commit no open batch, no checkpoint is saved while a shard has one, and
a script that ends gives its open batches back.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from stretto.core import World
from stretto.core.logging import logger
from stretto.data import Ledger, Shard, ShardTracker
from stretto.data.joint_step import ENDED_EARLY, UNEQUAL_BATCHES
from stretto.data.script_epochs import ScriptEpochs
from stretto.data.shard_tracker import AnyShard
from stretto.training.served import TrainingStatus


class FirstProcess(NamedTuple):
    """The position of the first process of an agent that has several. Only that one has a loader."""

    committed_steps: int = 0
    run_steps: int = 0
    catching_up: bool = False
    uncounted_batches: int = 0
    batches_drawn: int | None = None
    last_batch_drawn: bool = False
    repeats_samples: bool = False


class Position:
    """The position of the run, as one agent knows it.

    Args:
        world: the agents that take part. An agent that joins a training that has begun is not among them yet.
        uid: the id of this agent.
        alone: whether this agent trains without any others.
    """

    def __init__(self, world: World, uid: int, *, alone: bool) -> None:
        self._world, self._uid, self._alone = world, uid, alone
        self._rank = world.uids.index(uid) if uid in world.uids else 0
        self._data = ShardTracker()
        self._epochs = ScriptEpochs(self._data.shards)
        self._committed_steps = 0
        self._run_steps = 0
        self._optimizer_steps = 0
        self._passes = 0
        self._uncounted_batches = 0
        """The batches that were drawn since the last step was counted."""
        self._batches_per_step = 0
        """The most batches that a step has had."""
        self._open_exchanges = 0
        """The steps that exchanges have counted for open batches."""
        self._estimated_steps = 0
        """The counted steps that no parameter server has confirmed yet."""
        self._is_step_begun = False
        self._has_taken_back = False
        self._last_join_step = -1
        self._joins = 0
        self._joined = False
        self._catching_up = False
        self._is_on_probation = False
        self._first = FirstProcess()
        self._staleness: dict[int, int] = {}

    # Who takes part

    @property
    def world(self) -> World:
        """The agents that take part. It changes between two steps, when agents join or leave."""
        return self._world

    @property
    def members(self) -> tuple[int, ...]:
        """The ids of the agents, in the order of ranks."""
        return self._world.uids

    @property
    def rank(self) -> int:
        return self._rank

    @property
    def size(self) -> int:
        return self._world.size

    @property
    def is_waiting(self) -> bool:
        """Whether this agent has not been let into a training that has begun."""
        return self._uid not in self._world.uids

    @property
    def joined(self) -> bool:
        """Whether this agent has received the state of other agents."""
        return self._joined

    @property
    def catching_up(self) -> bool:
        """Whether this agent has joined, and its script has not reached the place where the other scripts are."""
        return self._catching_up

    @property
    def is_on_probation(self) -> bool:
        """Whether this agent has joined, and no step of its own has reached the others yet."""
        return self._is_on_probation

    @property
    def is_behind(self) -> bool:
        """Whether the run is in a later epoch of ``agent.epochs()`` than this script."""
        return self._epochs.is_behind

    @property
    def has_epoch_loop(self) -> bool:
        """Whether the run has begun a loop over ``agent.epochs()``."""
        return self._epochs.has_loop

    @property
    def last_join_step(self) -> int:
        """The step after which an agent has joined or returned last; -1 if none has."""
        return self._last_join_step

    @property
    def joins(self) -> int:
        """How many exchanges of this agent have let agents in, this one included."""
        return self._joins

    # How far the training is

    @property
    def committed_steps(self) -> int:
        """The steps of the run that exchanges have committed."""
        return self._committed_steps

    @property
    def run_steps(self) -> int:
        """What ``agent.steps`` shows. It also has the steps since the last exchange."""
        return self._run_steps

    @property
    def has_uncounted_batches(self) -> bool:
        """Whether batches were drawn since the last step was counted."""
        return self._uncounted_batches > 0

    @property
    def open_batches(self) -> int:
        """How many of the last batches belong to an optimizer step that is still to come; 0 without a loader."""
        return self._uncounted_batches if self._uncounted_batches and self.batches_drawn is not None else 0

    @property
    def awaits_step(self) -> bool:
        """Whether any shard has open batches, also if an exchange of gradients has counted their step."""
        return any(shard.open_batches for shard in self._lockstep_shards)

    @property
    def has_taken_back(self) -> bool:
        """Whether the run has ended with open batches, and has drawn no batch since."""
        return self._has_taken_back

    @property
    def saved_steps(self) -> int:
        """The step by which a checkpoint is named. With a loader it includes the batches since the last exchange."""
        if self._data.ledger is None:
            return self._run_steps
        return self._committed_steps if self._is_leased else self._committed_steps + self.pending_batches

    @property
    def _is_leased(self) -> bool:
        return self._data.training_shard is not None and not self._data.training_shard.lockstep

    @property
    def passes(self) -> int:
        """How many loops over a loader this process has begun."""
        return self._passes

    @property
    def optimizer_steps(self) -> int:
        """The steps that all optimizers of this process have made."""
        return self._optimizer_steps

    @property
    def data(self) -> ShardTracker:
        """The shards of all loaders. Other classes only read them."""
        return self._data

    @property
    def batches_drawn(self) -> int | None:
        """How many batches each agent has drawn; None if the data does not come from ``agent.shard()``."""
        return self._data.batches_drawn if self._first.batches_drawn is None else self._first.batches_drawn

    @property
    def pending_batches(self) -> int:
        """How many batches were drawn, and are not committed.

        With parameter servers more may be committed than this agent has drawn.
        """
        return max(0, (self._data.batches_drawn or 0) - (self._data.batches_trained or 0))

    @property
    def pending_steps(self) -> int:
        """How many steps the pending batches have made. It is too low if these steps are shorter than earlier ones."""
        return math.ceil(max(0, self.pending_batches - self._uncounted_batches) / max(1, self._batches_per_step))

    @property
    def last_batch_drawn(self) -> bool:
        """Whether the last batch of the data was drawn, as far as that is known."""
        shard = self._data.training_shard
        is_last = shard is not None and shard.is_last_batch and self._data.batches_drawn is not None
        return is_last or self._first.last_batch_drawn

    @property
    def samples(self) -> int:
        """The samples that all agents have trained; without ``agent.shard()`` the steps of all agents."""
        return self._data.samples_trained if self._data.batches_drawn is not None else self._run_steps * self.size

    @property
    def staleness(self) -> dict[int, int]:
        """With parameter servers: how many pushes arrived how many pushes late, until the last synchronization."""
        return self._staleness

    # The script draws batches and makes steps

    def on_shard_created(self, shard: AnyShard) -> None:
        """The script has created a loader. If the run has used this loader before, the shard continues from there."""
        self._data.add(shard)
        self._epochs.on_shard_created()

    def on_shard_replaced(self, index: int, shard: AnyShard) -> None:
        """A new strategy assigns the samples of the loader with this index in another way."""
        self._data.replace_shard(index, shard)

    def on_leasing_started(self, shard: AnyShard) -> None:
        """The parameter servers assign the samples of this shard from now on."""
        self._data.set_training_shard(shard)

    def on_epoch_loop_begun(self) -> None:
        """The script begins a loop over ``agent.epochs()``."""
        self._epochs.begin_loop()

    def on_epoch_requested(self, epochs: int) -> int:
        """A loop over ``epochs`` epochs asks for the next one. Returns it; ``epochs`` or more if the loop ends."""
        return self._epochs.advance(epochs)

    def on_pass_begun(self, shard: AnyShard, epoch: int | None) -> None:
        """The script begins a loop over a shard. ``epoch``: its own number for that epoch, if it has one."""
        self._passes += 1
        if epoch is not None:
            self._epochs.on_pass_begun(shard, epoch)

    def on_batch_requested(self, shard: AnyShard) -> bool:
        """The script asks a shard for its next batch, of which there may be none.

        Returns:
            Whether a new step begins. It does not if the batch is trained together with the last one, as with ``zip``.
        """
        warnings = [UNEQUAL_BATCHES.format(number=index + 1) for index in self._data.check_joint_step()]
        warnings += [ENDED_EARLY.format(number=index + 1) for index in self._data.find_ended_early()]
        for warning in warnings if self._rank == 0 and not self.is_waiting else ():
            logger.warning(warning)
        return not (shard.lockstep and self._data.continues_step(shard))

    def on_first_peek_over(self) -> None:
        """The script has only peeked at its first batch, and begins to train with another loader."""
        self._data.forget_first_peek()

    def on_batch_drawn(self, shard: AnyShard, share: float) -> float:
        """The shard has handed out a batch with this weight. Returns the weight of the step, which may have others."""
        weight, self._has_taken_back = self._data.on_batch_drawn(shard, share), False
        if isinstance(shard, Shard):
            shard.open_batch()
        if shard is self._data.training_shard:
            self._count_batch()
        return weight

    def on_batch_used(self) -> None:
        """The script trains with the last batch, so it has not drawn the batch for an evaluation."""
        self._data.on_batch_used()
        self._count_batch()

    def on_pass_ended(self) -> None:
        """A loop over a shard has reached its end."""
        self._data.repeats_samples = False

    def on_optimizer_step(self) -> None:
        """An optimizer has made a step."""
        self._optimizer_steps += 1
        self.on_step_over()

    def on_step_over(self) -> None:
        """The script has made the step of the batches that it has drawn, or has left that step out."""
        self._open_exchanges = 0
        for shard in self._lockstep_shards:
            shard.close_batches()

    def on_ended_within_step(self) -> None:
        """The script has ended without the step of its open batches. A resumed run draws them again."""
        for shard in self._lockstep_shards:
            shard.take_back()
        self._committed_steps = min(self._committed_steps - self._open_exchanges, self._data.batches_trained or 0)
        self._run_steps -= self._open_exchanges
        self._uncounted_batches, self._open_exchanges, self._has_taken_back = 0, 0, True

    @property
    def _lockstep_shards(self) -> list[Shard]:
        return [shard for shard in self._data.shards if isinstance(shard, Shard)]

    def _count_batch(self) -> None:
        """The current batch belongs to a step. Batches of several loaders that are trained together are one."""
        self._uncounted_batches += not self._is_step_begun
        self._is_step_begun = True

    def on_step_made(self, run_steps: int = 1) -> None:
        """Count one optimizer step as ``run_steps`` steps of the run. A batch is counted only once."""
        if self._uncounted_batches or self._data.batches_drawn is None:
            self._run_steps += run_steps
            self._estimated_steps += run_steps if self._is_leased else 0
        self._batches_per_step, self._uncounted_batches = max(self._batches_per_step, self._uncounted_batches), 0

    def on_batch_finished(self, run_steps: int, *, ends_accumulation: bool) -> None:
        """The script asks for the next batch. If an optimizer step was due and left out, it counts nevertheless.

        So all agents count the same, also if one has skipped a batch, or its ``GradScaler`` a step.

        Args:
            run_steps: the steps of the run that the optimizer step counts as; 0 if none was due.
            ends_accumulation: the step has all its batches, even if earlier steps had more.
        """
        self._is_step_begun = False
        if run_steps and self._uncounted_batches >= (1 if ends_accumulation else max(1, self._batches_per_step)):
            self.on_step_made(run_steps)

    def on_steps_agreed(self, run_steps: int) -> None:
        """All agents count this number of steps from now on."""
        self._run_steps = run_steps

    def on_step_without_exchange(self) -> None:
        """All agents have made a step that no exchange commits."""
        self._committed_steps += 1
        self._run_steps += 1

    def on_own_step_sent(self) -> None:
        """A step of this agent has reached the others, or the parameter servers."""
        self._is_on_probation = False

    # Exchanges end

    def on_round_committed(self, contributors: Collection[int], *, steps: int, pending: int) -> dict[Shard, range]:
        """An exchange has put batches into the weights of all agents.

        Args:
            contributors: the ids of the agents whose batches are included. Other batches are assigned again.
            steps: how many steps of the run this completes.
            pending: how many of the last batches are not included.

        Returns:
            For each shard, the indices of the batches that were committed.
        """
        self._committed_steps += steps
        self._is_on_probation &= self._uid not in contributors
        data, committed = self._data, {}
        data.commit_future(contributors)
        for shard in self._lockstep_shards:
            before, is_trained = shard.ledger.steps, shard is data.training_shard or shard in data.joint_step.shards
            shard.commit(contributors, keep_pending=pending if is_trained else 0)
            committed[shard] = range(before, shard.ledger.steps)
        return committed

    def on_step_committed(self, steps: int) -> None:
        """An exchange has ended ``steps`` steps that no optimizer counts."""
        self._run_steps += steps
        self._open_exchanges += steps
        self._uncounted_batches = 0

    def on_servers_stopped(self, status: TrainingStatus, steps_per_batch: float, open_batches: int) -> None:
        """All agents have synchronized with the parameter servers, which know which batches are trained.

        Args:
            steps_per_batch: since the last synchronization, over all agents. Below 1 if scripts accumulate gradients.
            open_batches: those of this agent.
        """
        self._staleness = status.staleness
        self._has_taken_back &= status.has_open_pass
        if self._data.ledger is not None:
            assert status.ledger is not None
            before = self._data.batches_trained or 0
            self._data.set_ledger(status.ledger)
            self._committed_steps = self._data.batches_trained or 0
            self._run_steps += round((self._committed_steps - before) * steps_per_batch) - self._estimated_steps
            self._estimated_steps, self._uncounted_batches = 0, min(self._uncounted_batches, open_batches)

    def on_samples_skipped(self, samples: int) -> None:
        """The scripts of all agents together have skipped ``samples`` of the committed samples."""
        shard = self._data.training_shard
        if shard is not None:
            shard.add_skipped(samples)
            self._data.mark_unequal(other for other in self._data.joint_step.shards if samples and other is not shard)

    def on_leased_samples_skipped(self, ledger: Ledger, samples: int) -> None:
        """The scripts have skipped ``samples`` of the samples that are trained according to the servers' ``ledger``."""
        self._data.set_ledger(ledger.add_skipped(samples))

    def on_members_changed(self, world: World, rank: int, *, has_newcomers: bool) -> None:
        """Agents have joined or left. The remaining samples are divided equally among the new members."""
        if has_newcomers:
            self._last_join_step, self._joins = self._committed_steps, self._joins + 1
        self._world, self._rank = world, rank
        for shard in self._data.shards:
            shard.update_members(None, rank, world.size, members=world.uids)

    def on_shares_agreed(self, shard: Shard, shares: Sequence[int]) -> None:
        """All agents divide each step of the shard in these proportions from now on."""
        shard.update_members(None, self._rank, self.size, shares, members=self.members)

    def for_other_processes(self, *, in_step: bool) -> FirstProcess:
        """Return what the other processes of this agent adopt. Unless ``in_step`` they count their steps themselves."""
        batches = (self.batches_drawn, self.last_batch_drawn, self._data.repeats_samples) if in_step else ()
        return FirstProcess(
            self._committed_steps, self._run_steps, self._catching_up, self._uncounted_batches, *batches
        )

    def on_first_process_advanced(self, first: FirstProcess) -> None:
        """The first process of this agent, which has the data, is at this position."""
        self._first = first
        self._committed_steps, self._run_steps = first.committed_steps, first.run_steps
        self._catching_up = first.catching_up
        self._data.repeats_samples = first.repeats_samples
        self._uncounted_batches = first.uncounted_batches

    # The script is behind the run

    def on_trained_part_reached(self) -> None:
        """The script passes through a part of the training that the run has finished, such as an earlier epoch."""
        self._catching_up = self._joined

    def on_caught_up(self) -> None:
        """The script has reached the place where the run is."""
        self._catching_up = False

    def on_others_left_loop(self) -> None:
        """The other agents have left the loop in which this one still trains."""
        self._catching_up = True

    def on_loop_broken_off(self) -> None:
        """This agent leaves its loop before the next batch, as the others have."""
        assert self._data.training_shard is not None
        self._catching_up = False
        self._data.training_shard.break_off()

    def on_local_steps_undone(self, steps: int) -> None:
        """This agent has gone back to the weights of the last exchange, after which it had made ``steps`` steps."""
        self._run_steps -= min(self._run_steps, steps)
        self._uncounted_batches = 0

    def on_run_ended(self) -> None:
        """The other agents have finished, so no loader yields another batch."""
        for shard in self._data.shards:
            shard.close()

    # Checkpoints, and agents that join

    def on_saving(self) -> None:
        """A checkpoint needs the step. An agent that trains alone may commit nothing, so its data tells the step."""
        if self._alone:
            self._committed_steps = self._data.batches_trained or self._committed_steps

    def state_dict(self) -> dict[str, Any]:
        """Return the steps and the place in the data, as plain values."""
        counted = [self._run_steps, self._uncounted_batches, self._batches_per_step]
        if self._is_leased:  # (each agent draws batches of its own)
            counted[1:] = 0, 0
        return {
            "steps": self._committed_steps,
            "counted": counted,
            "followed": self._first.batches_drawn,
            "epochs": self._epochs.state_dict(),
            **({"estimated": self._estimated_steps} if self._estimated_steps else {}),
            **({"taken_back": True} if self._has_taken_back else {}),
            **self._data.state_dict(),
        }

    def on_state_loaded(self, state: Mapping[str, Any], *, join: bool, renamed: Mapping[int, int] | None) -> None:
        """The run is resumed or joined at the position that :meth:`state_dict` returned.

        Args:
            join: whether this agent joins the agents that the state comes from.
            renamed: the present id of each former agent, if a run is resumed with the same number of agents.
        """
        self._joined, self._is_on_probation = self._joined or join, join
        self._committed_steps = state["steps"]
        self._first = FirstProcess(batches_drawn=state.get("followed"))
        self._data.load_state_dict(state, join=join, renamed=renamed)
        counted = state.get(
            "counted", (self._committed_steps + self.pending_batches, 0, 0)
        )  # (not in earlier releases)
        self._run_steps, self._uncounted_batches, self._batches_per_step = counted
        self._uncounted_batches = min(self._uncounted_batches, self.pending_batches)
        self._open_exchanges, self._estimated_steps = 0, state.get("estimated", 0)
        self._has_taken_back = state.get("taken_back", False)
        if "epochs" in state:
            self._epochs.load_state_dict(state["epochs"])
