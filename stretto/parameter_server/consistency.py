"""Applying pushed gradients to a partition: synchronously (BSP), with bounded staleness (SSP) or asynchronously (ASP).

:class:`PartitionStore` is a state machine. Every replica of a partition receives the same pushes in the same order, so
all replicas reach the same state.

There are two counters. An agent's *clock* counts its pushes. A partition's *version* counts the pushes that were
applied, or, with staleness 0, the steps that all agents took together. Each push contains its agent's clock, by which a
repeated push is recognized, and the version of the values that its gradient was computed with.

With staleness 0, pushes of one clock wait for each other:

* When all active agents have pushed, the optimizer takes one step with the mean gradient Σ weight·g / Σ weight. The sum
  is computed in the order of the members, so its bits do not depend on which push came first.
* Parameters without a gradient stay as they are. If no push has a gradient (during gradient accumulation, or when the
  script skipped a batch), the whole partition does.
* The state before the step is kept, since some partitions may not have taken this step when a server fails. Then it is
  undone (:meth:`PartitionStore.roll_back`).

Otherwise each push is applied on arrival:

* It counts as 1/n of a step: its learning rate is lr · weight / n, so n agents together move the weights as far as one
  step of all. A push with weight 0 changes nothing.
* Of an embedding table the gradient is scaled instead of the learning rate. Few agents touch the same row, and an
  optimizer that divides by the size of the gradients then takes a full step for it.
* The staleness of a push is the number of pushes that were applied since its values were read.
* A pseudo-gradient counts as 1/n of a step of the outer optimizer.

Whether an agent may continue is decided when its push is answered (:meth:`PartitionStore.may_continue`): with staleness
k, when no active agent is more than k clocks behind.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from stretto.errors import ProtocolError
from stretto.parameter_server.messages import Push, Rows, Update, check_push, unused_parameters
from stretto.parameter_server.optimizers import OptimizerSpec, ServerOptimizer
from stretto.parameter_server.previous_values import SentValues, StepBackup
from stretto.parameter_server.push_buffer import PushBuffer
from stretto.strategies.server_options import ServerOptions

if TYPE_CHECKING:
    from stretto.parameter_server.partitioning import Partition


class PartitionStore:
    """The values of one partition, with their optimizer and the progress of all agents.

    The values stay in the memory that was given, and pushes, pauses, changes of members and :meth:`roll_back` may
    change them in place. While they are being sent, call :meth:`move_values` first.

    Args:
        partition: which elements these are.
        options: staleness limit and compensation.
        optimizer: the optimizer that applies pushes.
        values: the initial values (1-d).

    Attributes:
        version: the number of pushes applied, or of steps with staleness 0.
        clocks: the clock of each member's last push, by uid.
        members: uids, by rank.
        staleness: how many pushes had which staleness.
        last_step: the pushes of the last step and their mean, with staleness 0. Valid until the next push, which reuses
            the memory.
    """

    def __init__(self, partition: Partition, options: ServerOptions, optimizer: OptimizerSpec, values: Tensor) -> None:
        self.partition, self.options, self.values = partition, options, values
        self.version = 0
        self.clocks: dict[int, int] = {}
        self.members: tuple[int, ...] = ()
        self.staleness: Counter[int] = Counter()
        self._hyperparameter_count = optimizer.groups * len(optimizer.hyperparameters)
        self._optimizer = optimizer.create(partition, values)
        self._paused: set[int] = set()
        self._pending = PushBuffer()
        self._sent_values = SentValues(options.compensate)
        rows = partition.elements // partition.width if partition.width else 0
        self._row_versions = torch.zeros(rows, dtype=torch.int64)
        """The version in which each row of a table was changed last."""
        self._backup = StepBackup(self._optimizer, self._row_versions)
        self.last_step: tuple[Sequence[Push], Update] | None = None
        self._staleness_before: Counter[int] | None = None
        """``staleness`` before the last step; None: this step cannot be undone."""

    def set_members(self, members: tuple[int, ...], start_clock: int | None = None) -> None:
        """Set the uids of the current agents, by rank. Pending pushes of lost agents are dropped.

        A joining agent starts at ``start_clock``, by default the lowest clock of the others; with staleness 0 it always
        starts with the next step. After a failure, call :meth:`roll_back` first.
        """
        lost = self.clocks.keys() - set(members)
        staying = [self.clocks[uid] for uid in members if uid in self.clocks]
        start = start_clock if start_clock is not None else min(staying, default=0)
        if self.options.staleness == 0:
            start = self.version
        self.clocks = {uid: self.clocks.get(uid, start) for uid in members}
        self.members = members
        self._paused &= set(members)
        self._sent_values.keep_only(members)
        self._pending.remove(lost)
        self._step_if_complete()

    def push(self, push: Push, update: Update) -> bool:
        """Apply a push, or keep it until the other agents have pushed. ``update`` is not read after this call.

        Returns:
            False if this push was received before.

        Raises:
            ProtocolError: it is not from a member, has an impossible clock or version, or does not fit this partition.
            UsageError: the optimizer cannot step a table with these hyperparameters.
        """
        if push.uid not in self.clocks:
            raise ProtocolError(
                f"agent {push.uid} pushed to partition {self.partition.number}, but only {self.members} are members"
            )
        if push.clock <= self.clocks[push.uid]:
            return False
        if push.version > self.version:
            raise ProtocolError(
                f"agent {push.uid} pushed a gradient computed with version {push.version} of partition "
                f"{self.partition.number}, which is only at version {self.version}"
            )
        check_push(push, update, self.partition, self._hyperparameter_count)
        if self.options.staleness == 0:
            self._add_to_step(push, update)
        else:
            self._apply_push(push, update)
        return True

    def apply_step(self, pushes: Sequence[Push], update: Update) -> None:
        """With staleness 0: take the step of these pushes, whose mean ``update`` another replica has computed.

        Raises:
            ProtocolError: it is not the next step.
        """
        check_push(pushes[0], update, self.partition, self._hyperparameter_count)
        if pushes[0].clock != self.version + 1:
            raise ProtocolError(
                f"partition {self.partition.number} at version {self.version} was sent step {pushes[0].clock}"
            )
        for push in pushes:
            self._record_clock(push)
        self._step(pushes, update)

    def may_continue(self, uid: int, clock: int) -> bool:
        """Whether the push ``clock`` of agent ``uid`` may be answered, so that the agent continues."""
        bound = self.options.staleness
        if bound is None:
            return True
        return self.version >= clock if bound == 0 else self.slowest >= clock - bound

    def pause(self, uid: int) -> None:
        """Stop waiting for an agent that has nothing to train, until it pushes or :meth:`resume` is called."""
        self._paused.add(uid)
        self._step_if_complete()

    def resume(self, uid: int, clock: int) -> None:
        """Wait for this agent again. It has pushed ``clock`` steps."""
        self._paused.discard(uid)
        self.clocks[uid] = max(self.clocks[uid], clock)

    @property
    def progress(self) -> tuple[int, ...]:
        """Numbers in each answer: version, lowest and highest clock, and, unless staleness is 0, all clocks by rank."""
        clocks = self.clocks.values() if self.options.staleness != 0 else ()
        return self.version, self.slowest, self.fastest, *clocks

    @property
    def fastest(self) -> int:
        """The highest clock of all members."""
        return max(self.clocks.values(), default=0)

    @property
    def slowest(self) -> int:
        """The lowest clock of the active members; if none is active, the highest clock of all."""
        active = [clock for uid, clock in self.clocks.items() if uid not in self._paused]
        return min(active) if active else max(self.clocks.values(), default=0)

    def record_sent(self, uid: int, rows: Tensor | None = None) -> None:
        """Record that agent ``uid`` is sent the current values, or these rows: its next gradient is computed with them.

        Delay compensation depends on it, so each replica must be told, in the same order.
        """
        if self.options.compensate:
            self._sent_values.record(uid, self._values_by_row, rows)

    def rows_changed_since(self, version: int) -> Tensor:
        """Return the rows of a table (int64, ascending) that changed after ``version``."""
        return (self._row_versions > version).nonzero().flatten()

    def filter_changed(self, rows: Tensor, versions: Tensor) -> Tensor:
        """Return those of ``rows`` that changed after the version given for each."""
        return rows[self._row_versions[rows] > versions]

    @property
    def earliest_version(self) -> int:
        """The earliest version that :meth:`roll_back` can return to."""
        return self.version - (self._staleness_before is not None)

    def roll_back(self, clock: int) -> None:
        """With staleness 0: return to step ``clock``, which is this version or the one before. Drop pending pushes.

        Raises:
            ProtocolError: it is another version.
            ValueError: the staleness is not 0, so agents have different clocks.
        """
        if self.options.staleness != 0:
            raise ValueError(
                f"partition {self.partition.number} cannot be rolled back with {self.options}: agents have different "
                "clocks"
            )
        if clock == self.version - 1 and self._staleness_before is not None:
            self._backup.restore()
            self.version, self.staleness, self._staleness_before = clock, self._staleness_before, None
        if clock != self.version:
            raise ProtocolError(
                f"partition {self.partition.number} is at version {self.version} and cannot return to {clock}: "
                f"{'only one earlier step' if self._staleness_before is not None else 'no earlier step'} is kept"
            )
        self._pending.remove(self.members)
        self.clocks = dict.fromkeys(self.members, clock)

    def reset_progress(self) -> None:
        """Start counting at 0, as if nothing had been pushed."""
        self.version, self.clocks, self._staleness_before = 0, {}, None
        self._row_versions.zero_()

    def resume_from(self, version: int, clocks: Mapping[int, int], row_versions: Tensor | None = None) -> None:
        """Continue from values whose history is lost.

        Args:
            version: their version.
            clocks: by uid, up to which clock an agent's pushes are in them.
            row_versions: of a table, the version of each row.
        """
        self.version, self.clocks = version, dict(clocks)
        self._row_versions.copy_(torch.tensor(version) if row_versions is None else row_versions.clamp(min=0))
        for uid in clocks:
            self.record_sent(uid)  # an approximation: only the lost servers knew what each agent had

    def move_values(self, memory: Tensor | None = None) -> None:
        """Continue in ``memory`` (1-d, of the same length), by default new memory. The old memory stays unchanged."""
        self.values = self.values.clone() if memory is None else memory.copy_(self.values)
        self._optimizer.move_values(self.values)

    def state(self) -> dict[str, Any]:
        """Return the state in plain values, without the backup of the last step. Tensors are not copied."""
        return {
            "version": self.version,
            "clocks": self.clocks,
            "members": self.members,
            "paused": self._paused,
            "staleness": self.staleness,
            "values": self.values,
            "optimizer": self._optimizer.state(),
            "ranges": self._optimizer.ranges,
            "sent": self._sent_values.values,
            "changed": self._row_versions,
            "waiting": self._pending.state(),
        }

    def load(self, state: dict[str, Any]) -> None:
        """Load what :meth:`state` returned. Tensors are copied. The last step cannot be undone afterwards.

        Raises:
            ProtocolError: it is the state of another partition.
        """
        if state["values"].shape != self.values.shape:
            raise ProtocolError(
                f"partition {self.partition.number} has {len(self.values)} elements, but the state to load has "
                f"{state['values'].numel()}"
            )
        self.version, self.members = state["version"], tuple(state["members"])
        self.clocks, self.staleness = dict(state["clocks"]), Counter(state["staleness"])
        self._paused = set(state["paused"])
        self.values.copy_(state["values"])
        self._optimizer.load(state["optimizer"], state.get("ranges", self._optimizer.legacy_ranges))
        self._sent_values.values = {uid: x.clone() for uid, x in state["sent"].items()}
        self._row_versions.copy_(state["changed"])
        self._pending.load(state["waiting"])
        self._staleness_before = None

    @property
    def optimizer(self) -> ServerOptimizer:
        """The optimizer that steps the values."""
        return self._optimizer

    @property
    def _values_by_row(self) -> Tensor:
        """The values; of a table with shape [rows, width]."""
        return self.values.view(-1, self.partition.width) if self.partition.width else self.values

    def _apply_push(self, push: Push, update: Update) -> None:
        tau = self.version - push.version
        scale = push.weight / len(self.members) / (1 + tau if self.options.damped else 1)
        if self.options.compensate:
            update = self._sent_values.compensated(push.uid, update, self._values_by_row)
        if scale and isinstance(update, Rows):
            self._optimizer.step(Rows(update.rows, update.values * scale), push.hyperparameters, 1.0, push.unused)
        elif scale:
            self._optimizer.step(update, push.hyperparameters, scale, push.unused)
        self._record_clock(push)
        self._increment_version(update)
        self.staleness[tau] += 1

    def _add_to_step(self, push: Push, update: Update) -> None:
        if push.clock != self.version + 1:
            raise ProtocolError(
                f"agent {push.uid} pushed clock {push.clock} to partition {self.partition.number}, "
                f"which expects clock {self.version + 1}"
            )
        self._record_clock(push)
        self._pending.add(push, update)
        if not self._step_if_complete():
            self._pending.copy_update(push.uid)

    def _step_if_complete(self) -> bool:
        """Take one step with the mean gradient if all active agents have pushed."""
        if not self._pending or any(uid not in self._pending for uid in self.members if uid not in self._paused):
            return False
        self._step(*self._pending.mean(self.members))
        self._pending.remove(self.members)
        return True

    def _step(self, pushes: Sequence[Push], update: Update) -> None:
        """Take one step with the mean ``update`` of these pushes."""
        self.last_step = pushes, update
        self._staleness_before = self.staleness.copy()
        self._backup.save(update)
        unused = unused_parameters(pushes)
        if unused is not None:
            hyperparameters = next(push.hyperparameters for push in pushes if push.weight > 0)
            self._optimizer.step(update, hyperparameters, 1.0, unused)
        self.staleness[0] += len(pushes)
        self._increment_version(update)

    def _record_clock(self, push: Push) -> None:
        self.clocks[push.uid] = push.clock
        self._paused.discard(push.uid)

    def _increment_version(self, update: Update) -> None:
        self.version += 1
        if isinstance(update, Rows):
            self._row_versions[update.rows] = self.version
