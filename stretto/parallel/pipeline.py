"""Pipeline parallelism: each process of an agent has some of the layers.

The schedules are those of PyTorch. They have conditions for the number of microbatches;
:meth:`PipelineSchedule.split_batch` finds a way to split any batch.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn

from stretto.errors import UnknownName
from stretto.parallel.process_group import ReplicaGroup

_GPIPE_TAKES_FEW_MICROBATCHES: Final = torch.__version__ >= "2.13"
"""PyTorch 2.10 refuses fewer microbatches than stages also with ``ScheduleGPipe``."""


@dataclass(frozen=True)
class PipelineSchedule:
    """One of PyTorch's schedules.

    Attributes:
        schedule_class: the name of the class in ``torch.distributed.pipelining``.
        stages_per_process: how many separate parts of the model each process has.
        v_shaped: whether the second half of the stages is assigned to the processes in reverse order.
        needs_microbatch_per_stage: whether a batch must be split into at least as many parts as there are stages.
    """

    schedule_class: str
    stages_per_process: int = 1
    v_shaped: bool = False
    needs_microbatch_per_stage: bool = False

    def stages_of(self, rank: int, size: int) -> tuple[int, ...]:
        """Return the numbers of the stages that a process has.

        >>> SCHEDULES["interleaved"].stages_of(0, 3), SCHEDULES["zbv"].stages_of(0, 3)
        ((0, 3), (0, 5))
        """
        return (
            (rank, 2 * size - 1 - rank)
            if self.v_shaped
            else tuple(rank + size * i for i in range(self.stages_per_process))
        )

    def process_of(self, stage: int, size: int) -> int:
        """Return the rank of the process that has a stage."""
        return next(rank for rank in range(size) if stage in self.stages_of(rank, size))

    def split_batch(self, samples: int, microbatches: int, size: int) -> BatchSplit:
        """Return how to split a batch: into ``microbatches`` parts, or the next number that the schedule allows.

        >>> SCHEDULES["1f1b"].split_batch(12, 5, 2).microbatches, SCHEDULES["zbv"].split_batch(13, 5, 2).copies
        (4, 4)
        """
        is_limited = self.stages_per_process == 1 and not _GPIPE_TAKES_FEW_MICROBATCHES
        minimum = size * self.stages_per_process if self.needs_microbatch_per_stage or is_limited else 1
        counts = [count for count in range(min(max(microbatches, minimum), samples), 0, -1) if samples % count == 0]
        for count in counts:
            if count >= minimum and (self.stages_per_process == 1 or count % max(1, count // size) == 0):
                return BatchSplit(self.schedule_class, count)
        return (
            BatchSplit("ScheduleGPipe", counts[0])
            if self.stages_per_process == 1 and not is_limited
            else BatchSplit(self.schedule_class, minimum, copies=minimum)
        )


class BatchSplit(NamedTuple):
    """How a batch goes through the pipeline.

    Attributes:
        schedule_class: the name of the PyTorch schedule to use.
        microbatches: how many parts the batch is split into.
        copies: if the batch cannot be split so that the schedule accepts it: how many copies of the whole batch are
            used instead.
    """

    schedule_class: str
    microbatches: int
    copies: int = 1


SCHEDULES: Final = {
    "1f1b": PipelineSchedule("Schedule1F1B", needs_microbatch_per_stage=True),
    "gpipe": PipelineSchedule("ScheduleGPipe"),
    "interleaved": PipelineSchedule("ScheduleInterleaved1F1B", 2),
    "zero-bubble": PipelineSchedule("ScheduleInterleavedZeroBubble", 2),
    "zbv": PipelineSchedule("ScheduleZBVZeroBubble", 2, v_shaped=True, needs_microbatch_per_stage=True),
}


def get_schedule(name: str) -> PipelineSchedule:
    """Return the schedule with this name.

    Raises:
        UnknownName: there is none.
    """
    if name not in SCHEDULES:
        raise UnknownName("schedule", name, SCHEDULES)
    return SCHEDULES[name]


class Stage(nn.Sequential):
    """The layers of one process, with the names that they have in the whole model.

    Attributes:
        schedule: the schedule for which the model was split.
        stage_lengths: the number of layers in each stage of this process.
    """

    schedule: PipelineSchedule
    stage_lengths: tuple[int, ...]

    def split_into_stages(self) -> list[nn.Module]:
        """Return one module per stage."""
        if len(self.stage_lengths) == 1:
            return [self]
        layers, stages = list(self), []
        for length in self.stage_lengths:
            stages.append(nn.Sequential(*layers[:length]))
            layers = layers[length:]
        return list(stages)


class Pipeline:
    """Trains batches on a model whose layers are split over processes: ``loss = pipeline(x, y)``.

    :meth:`stretto.agent.Agent.pipeline` creates it.

    Args:
        team: the processes of the agent.
        stage: what :func:`~stretto.parallel.parallelize.parallelize` returned in this process; or layers that you have
            split yourself, one module per process.
        loss: computes the mean loss over a batch from the output and the targets.
        microbatches: how many parts a batch is split into, if its size and the schedule allow it.
        adds: a context in which ``backward()`` only accumulates gradients.
        exchange: called when all gradients are accumulated.
    """

    def __init__(
        self,
        team: ReplicaGroup,
        stage: nn.Module,
        loss: Callable[[Tensor, Tensor], Tensor],
        *,
        microbatches: int,
        adds: Callable[[], AbstractContextManager[None]],
        exchange: Callable[[], None],
    ) -> None:
        self._loss, self._max_microbatches, self._adds, self._exchange = loss, microbatches, adds, exchange
        self._rank, self._size = team.rank_and_size("pipeline")
        self._schedule = stage.schedule if isinstance(stage, Stage) else SCHEDULES["1f1b"]
        self._stages = stage.split_into_stages() if isinstance(stage, Stage) else [stage]
        self._first_rank = self._schedule.process_of(0, self._size)
        self._last_rank = self._schedule.process_of(self._size * self._schedule.stages_per_process - 1, self._size)
        self._group, self._meet = team.mesh["pipeline"].get_group(), team.meet
        self._schedules: dict[tuple[int, ...], tuple[Any, int]] = {}

    def __call__(self, x: Tensor, y: Tensor) -> float:
        """Run the forward and the backward pass of one batch, and return the loss, the same in all processes.

        Afterwards each ``.grad`` is the mean over all agents.
        """
        self._meet("a step of the pipeline")
        schedule, copies = self._get_schedule(x)
        losses = list[Tensor]()
        if copies > 1:
            x, y = torch.cat([x] * copies), torch.cat([y] * copies)
        arguments = {"target": y, "losses": losses} if self._rank == self._last_rank else {}
        with self._adds():
            schedule.step(*((x,) if self._rank == self._first_rank else ()), **arguments)
        self._exchange()
        total = torch.stack(losses).sum().detach() if losses else torch.zeros(())
        dist.broadcast(total, group=self._group, group_src=self._last_rank)
        return float(total)

    def _get_schedule(self, x: Tensor) -> tuple[Any, int]:
        """Return the schedule for batches of this shape, and the number of copies of the batch that it needs."""
        from torch.distributed import pipelining  # noqa: PLC0415  (slow to import, and most agents have no pipeline)

        shape = tuple(x.shape)
        if shape not in self._schedules:
            split = self._schedule.split_batch(len(x), self._max_microbatches, self._size)
            stage_numbers, stage_count = (
                self._schedule.stages_of(self._rank, self._size),
                self._size * self._schedule.stages_per_process,
            )
            stages = [
                pipelining.PipelineStage(module, number, stage_count, torch.device("cpu"), group=self._group)
                for module, number in zip(self._stages, stage_numbers, strict=True)
            ]
            # The loss of each part is divided instead of the gradients, which may contain those of earlier batches.
            pytorch_schedule = getattr(pipelining, split.schedule_class)(
                stages if self._schedule.stages_per_process > 1 else stages[0],
                split.microbatches,
                loss_fn=lambda out, y: self._loss(out, y) / split.microbatches,
                scale_grads=False,
            )
            self._schedules[shape] = pytorch_schedule, split.copies
        return self._schedules[shape]
