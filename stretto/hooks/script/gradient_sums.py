"""Gets a rank the gradients of all machines, for as long as the run sums them."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from zlib import crc32

import torch
from torch import Tensor
from torch.optim import Optimizer

from ..data import RankData
from ..gradient_messages import CopyGradients, Gradients, Proceed
from ..messages import Order
from ..settings import ALLREDUCE, Settings
from ..shared.errors import UsageError
from ..shared.reasons import Reason
from ..shared.torch_internals import has_process_group, local_tensor, multiply_all
from .connection import MachineConnection
from .gradients import FlatGradients, parameters_of
from .work import WorkClock


class GradientSums:
    """Checks after each step that the optimizer has used nothing but these sums.

    Attributes:
        are_hidden: whether it has used other gradients.
        needs_sync: whether the run wants the rank to arrive after this step.
        deviation: why an adapter doubts that the script trains as it does alone.
    """

    def __init__(
        self,
        settings: Settings,
        division: RankData,
        optimizers: Iterable[Optimizer],
        connect: Callable[[], MachineConnection],
    ) -> None:
        self._is_wanted, self._is_required = settings.all_reduces, settings.options.strategy == ALLREDUCE
        self._division, self._optimizers, self._connect = division, optimizers, connect
        self._summed: set[int] | None = None
        self._place = 0, 0
        self.are_hidden = self.needs_sync = False
        self.deviation: Reason | None = None
        self.clock = WorkClock()

    @property
    def are_due(self) -> bool:
        return self._is_wanted and self._division.parts.are_shared and not self.are_hidden

    @property
    def has_gradients(self) -> bool:
        """Equal on all ranks, although a rank may have no shard with a gradient."""
        return any(p.grad is not None or has_process_group() for p in parameters_of(self._optimizers))

    def follow(self, is_wanted: bool) -> None:
        self._is_wanted, self.needs_sync, self._place = is_wanted, False, (0, 0)

    def exchange(self, *, weight: float, part: float, loss: float = 0.0, others: tuple[int, ...] = ()) -> Proceed:
        """Replace the gradients by their sum. If the run declines, make them a mean over this machine's part.

        Args:
            weight: the factor that makes the gradients a summand of the step's gradients.
        """
        connection, flat = self._connect(), FlatGradients(self._optimizers)
        global_step = self._division.parts.global_step + 1
        turn = self._place[1] + 1 if self._place[0] == global_step else 0

        def obey(order: Order, memory: Tensor) -> None:
            assert isinstance(order, CopyGradients)
            if order.writes:
                flat.write(memory, order.offset, weight)
            else:
                flat.read(memory, order.offset)

        with torch.no_grad(), self.clock.stopped():
            offer = Gradients(
                rank=connection.rank,
                ranks=connection.ranks,
                global_step=global_step,
                turn=turn,
                numel=flat.numel,
                is_double=flat.is_double,
                fraction=part,
                others=others,
                loss=loss,
                seconds=self.clock.lap(),
                origin=self._find_origin(flat),
                content=flat.digest_gradients() if connection.ranks > 1 else 0,
            )
            answer = connection.offer(offer, obey)
            if not answer.is_reduced and part not in (0, weight):
                self.multiply(weight / part)
        if not answer.recompute:
            self._place, self._is_wanted = (global_step, turn), answer.is_reduced
            self._summed = (self._summed or set()) | {id(p) for p in flat.parameters if p.grad is not None}
        self.needs_sync |= answer.needs_sync
        return answer

    @torch.no_grad()
    def multiply(self, factor: float) -> None:
        multiply_all([local_tensor(p.grad) for p in parameters_of(self._optimizers) if p.grad is not None], factor)

    def _find_origin(self, flat: FlatGradients) -> int:
        return crc32(self._division.recipe.shape.encode(), flat.digest_weights()) if self._summed is None else 0

    def check(self, optimizer: Optimizer) -> None:
        summed = self._summed or ()
        if self.are_due and any(id(p) not in summed and p.grad is not None for p in parameters_of([optimizer])):
            self.give_up(f"{type(optimizer).__name__} uses gradients that backward() does not leave in its parameters")

    def give_up(self, reason: str) -> None:
        """Train with local steps from now on.

        Raises:
            UsageError: the user has asked for sums.
        """
        if self._is_required:
            raise UsageError(f"--strategy {ALLREDUCE} cannot sum the gradients, because {reason}; leave the option out")
        self.are_hidden = self.needs_sync = True
