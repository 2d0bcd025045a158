"""Sums and gathers tensors over agents, so that gradients flow back to the agent that a tensor came from.

The agents minimize the mean of ``w[j] * loss[j]``, where ``w[j]`` is the weight of the batch of agent ``j``. A tensor
of agent ``i`` takes part in all these losses. So its gradient is the sum over ``j`` of ``w[j] * gradient[j]``, divided
by ``w[i]``: the exchange of gradients multiplies by ``w[i]`` again. The result is the gradient of one process.

The backward pass thus makes an exchange of its own. Only one exchange runs at a time, so buckets are then sent at the
end of the backward pass. All agents make these exchanges in the same order, the reverse of the forward pass.

Members may change between the two passes. The gradients of a lost agent are missing, as in any step. An agent that has
joined meanwhile made its forward pass alone: it takes part in the exchange and adds nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.autograd import Function

from stretto.errors import UsageError
from stretto.training.gradient_weight import GradientWeight
from stretto.training.peers import MAX_NUMBERS, Peers
from stretto.training.position import Position
from stretto.training.state import TrainingState

type Members = tuple[int, ...]
"""The ids of the agents that made a forward pass together. Empty if this agent was not among them."""


class GradientFlow:
    """One agent's part in it.

    Args:
        peers_for: returns the peers for a call.
    """

    def __init__(
        self, position: Position, state: TrainingState, weight: GradientWeight, peers_for: Callable[[str], Peers]
    ) -> None:
        self._position, self._state, self._weight, self._peers_for = position, state, weight, peers_for
        self._is_used = False
        """Whether a backward pass has made an exchange. A script may also combine a loss only to print it."""
        self._latest_batch: int | None = None

    def check_strategy(self, call: str, instead: str) -> None:
        """Check that all agents compute each step together. ``instead``: what else the script can do.

        Raises:
            UsageError: they do not, or may stop doing so.
        """
        state = self._state
        if not state.prepared:
            return
        is_auto, synchronizer = state.switch_request.chooser is not None, state.synchronizer
        if is_auto or not state.steps_together or synchronizer.asynchronous:
            strategy = "auto" if is_auto else state.prepared[0].strategy
            raise UsageError(
                f"{call} needs agents that make each step together, and with {strategy} each may make steps of its "
                f"own: take allreduce, or {instead}"
            )

    def sum(self, x: Tensor, call: str) -> Tensor:
        """Return the sum over agents of ``x`` (1-d, float64, on the CPU), with a gradient."""
        self._hold_buckets()
        total: Tensor = _Sum.apply(x, self, None, call)
        return total

    def attach(
        self, own: Sequence[Tensor], received: Sequence[Tensor], start: int, members: Members, call: str
    ) -> Sequence[Tensor]:
        """Return the ``received`` tensors of all agents with gradients. The ``own`` ones begin at index ``start``."""
        self._hold_buckets()
        anchor = torch.zeros((), device="cpu", requires_grad=True)  # (an agent may have no tensor of its own)
        apply: Callable[..., Sequence[Tensor]] = _Gathered.apply
        attached = apply(self, received, start, members, call, anchor, *own)
        return attached

    def _hold_buckets(self) -> None:
        self._latest_batch = self._position.batches_drawn
        for prepared in self._state.prepared:
            prepared.synchronizer.sends_after_backward = self._holds_buckets

    def _holds_buckets(self) -> bool:
        return self._is_used or self._latest_batch == self._position.batches_drawn

    def add_up(self, x: Tensor, members: Members | None, call: str) -> tuple[Tensor, Members]:
        """Return the sum of ``x`` over these ``members``, or over all present ones, and who these are."""
        peers = self._peers_for(call)
        if members is not None and not set(self._position.members) <= set(members):
            parts = [part for part in peers.gather(x if members else None, call) if part is not None]
            return torch.stack(parts).sum(0) if members else x.clone(), members
        sums = [peers.sum(chunk, call) for chunk in x.split(MAX_NUMBERS)]
        if peers.is_alone or any(one is None for one in sums):
            return x.clone(), ()
        return torch.cat([one for one in sums if one is not None]), members or self._position.members

    def sum_gradients(self, gradient: Tensor, members: Members, call: str) -> Tensor:
        """Return the gradient of a tensor that all ``members`` have used, given this agent's ``gradient``."""
        self.check_strategy(f"a gradient through {call}", "compute the loss from this agent's own samples")
        if not self._holds_buckets():
            raise UsageError(f"backward() has reached {call} of an earlier batch: detach its result, or call it again")
        self._is_used, weight = True, self._weight.value
        own = gradient * weight if weight else gradient.nan_to_num() * 0
        total: Tensor = _Sum.apply(own, self, members, call)
        return total / weight if weight else total * 0


class _Sum(Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, flow: GradientFlow, members: Members | None, call: str) -> Tensor:
        total, ctx.members = flow.add_up(x, members, call if members is None else f"the backward pass of {call}")
        ctx.flow, ctx.call = flow, call
        return total

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> Any:
        return ctx.flow.sum_gradients(gradients[0], ctx.members, ctx.call), None, None, None


class _Gathered(Function):
    @staticmethod
    def forward(
        ctx: Any, flow: GradientFlow, received: Sequence[Tensor], start: int, members: Members, call: str, *own: Tensor
    ) -> tuple[Tensor, ...]:
        ctx.flow, ctx.members, ctx.call, ctx.start = flow, members, call, start
        ctx.own_devices = [x.device for x in own[1:]]
        return tuple(x.clone() for x in received)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> Any:
        reals = [torch.view_as_real(g.resolve_conj()) if g.is_complex() else g for g in gradients]
        flat = torch.cat([g.reshape(-1).cpu().double() for g in reals])
        pieces = ctx.flow.sum_gradients(flat, ctx.members, ctx.call).split([g.numel() for g in reals])
        own = []
        for index, device in enumerate(ctx.own_devices, ctx.start):
            piece = pieces[index].view(reals[index].shape).to(reals[index].dtype, copy=True).to(device)
            own.append(torch.view_as_complex(piece) if gradients[index].is_complex() else piece)
        return None, None, None, None, None, None, *own
