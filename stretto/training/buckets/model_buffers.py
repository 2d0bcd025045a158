"""Averages model buffers over agents, such as batch norm's running statistics. They are sent in the last bucket.

Each agent sends the change of its buffers since all agents had the same values. The mean of these changes is added to
the shared values. So a buffer that no agent changes keeps its value exactly, also if it holds infinities (a causal
mask). An agent that trains on during the exchange keeps its later changes, and sends them next time.

A change from infinity (a running minimum starts there) cannot be written as a difference. For these elements an agent
sends the new value itself, and a tiny number in place of 0, which would mean "no change".
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor, nn

from stretto.core.devices import copy_each, each_to_cpu
from stretto.core.torch_internals import NormBase, own_buffers
from stretto.training.buckets.bucket import BucketOptions

_ZERO: Final = 2.0**-100
"""Sent where a buffer has changed from infinity to 0."""
_ROUNDING_ERROR: Final = 4
"""By how many units in the last place the mean of equal whole numbers may be off."""


class ModelBuffers:
    """The floating-point buffers of ``models``. Their shared values are in CPU memory, where all is computed.

    Args:
        options: whether agents take the mean, the first agent's buffers, or keep their own.
        counts: also average 0-dimensional integer buffers (``num_batches_tracked``) and round the mean: for strategies
            in which agents make different numbers of steps.
    """

    def __init__(self, models: Sequence[nn.Module], options: BucketOptions, *, counts: bool = False) -> None:
        self._rule, self._is_first_agent = options.buffer_rule, options.is_first_agent
        places = {
            id(b): (module, name)
            for model in models
            for module in model.modules()
            for name, b in own_buffers(module).items()
            if b is not None and (b.is_floating_point() or (counts and b.dtype == torch.int64 and not b.dim()))
        }
        self._places = [] if self._rule == "local" else list(places.values())
        self._statistics = [] if options.has_stand_ins else [at for at in self._places if isinstance(at[0], NormBase)]
        self.mark_shared()

    @property
    def buffers(self) -> list[Tensor]:
        """The present tensors; a script may have assigned new ones."""
        return [b for module, name in self._places if (b := own_buffers(module)[name]) is not None]

    @property
    def numel(self) -> int:
        """The number of elements that are sent."""
        numel = sum(b.numel() for b in self._shared)
        return numel + (self._rule == "broadcast" and numel > 0)  # one more tells whether the first agent's are there

    @property
    def dtype(self) -> torch.dtype:
        """The dtype in which buffers are sent."""
        return torch.float64 if any(b.dtype == torch.float64 for b in self._shared) else torch.float32

    def mark_shared(self) -> None:
        """Take the present values as those that all agents have."""
        self._shared = [b.detach().clone() for b in each_to_cpu(self.buffers)]
        self._sent = [b.clone() for b in self._shared]

    def shared_tensors(self) -> dict[int, Tensor]:
        """Return the shared value of each buffer, by the ``id`` of the buffer."""
        return {id(b): shared for b, shared in zip(self.buffers, self._shared, strict=True)}

    def copy_in(self, changes: Tensor, values: Sequence[Tensor] | None = None) -> None:
        """Write the changes since the last call into ``changes``. ``values``: the buffers in CPU memory, if at hand."""
        if not changes.numel():
            return
        at = 0
        for b, sent in zip(values or each_to_cpu(self.buffers), self._sent, strict=True):
            piece = changes[at : at + b.numel()]
            at += b.numel()
            if torch.equal(b, sent):
                piece.zero_()
            else:
                value = torch.where(b == 0, _ZERO, b.to(changes.dtype))
                piece.copy_(torch.where(sent.isinf(), value, b - sent).view(-1))
                sent.copy_(b)
        if self._rule == "broadcast":
            changes[at] = 1.0
            if not self._is_first_agent():
                changes.zero_()

    def copy_out(self, mean: Tensor) -> None:
        """Add the ``mean`` change to the shared values, and this agent's later changes to its own buffers."""
        if not mean.numel():
            return
        if self._rule == "broadcast":
            share = float(mean[-1])  # the first agent's share of the mean; 0 if it was lost before it sent its buffers
            mean = mean / share if share > 0 else torch.zeros_like(mean)
        at, buffers = 0, self.buffers
        statistics = {id(own_buffers(module)[name]) for module, name in self._statistics}
        changed, values = list[Tensor](), list[Tensor]()
        for buffer, b, shared, sent in zip(buffers, each_to_cpu(buffers), self._shared, self._sent, strict=True):
            change = mean[at : at + b.numel()].view(b.shape)
            at += b.numel()
            if not change.any() and torch.equal(b, sent) and torch.equal(sent, shared):
                continue  # no agent has changed it
            rounded = _round_whole_numbers(change, b.dtype).to(b.dtype)
            shared.copy_(torch.where(shared.isinf() & (change != 0), rounded, shared + rounded))
            own = torch.where(b == sent, shared, torch.where(sent.isinf(), b, b - sent + shared))
            pending = shared.isinf() & sent.isfinite()  # a change from infinity that was sent, and is not in a mean yet
            # Batch norm writes its statistics without a new version, so that a graph that has saved them stays valid.
            # A GAN needs the same here: its generator's graph outlives the backward pass of the discriminator.
            changed.append(buffer.data if id(buffer) in statistics else buffer)
            values.append(torch.where(pending, b, own))
            sent.copy_(torch.where(pending, sent, shared))
        copy_each(changed, values)

    # This agent's own part of a checkpoint

    def includes_former(self, number: int) -> bool:
        """Return whether the buffers of a former agent count. ``number``: its place among those that this one reads."""
        return self._rule != "broadcast" or (number == 0 and self._is_first_agent())

    def local_state(self) -> list[Tensor]:
        """Return the values up to which changes have been sent."""
        return self._sent

    def load_local_state(self, sent: Sequence[Tensor]) -> None:
        """Load what :meth:`local_state` returned; checkpoints of older versions have nothing here."""
        for x, stored in zip(self._sent, sent, strict=bool(sent)):
            x.copy_(stored)


class BufferAverage:
    """The buffers of ``models`` in a bucket of their own, with dtype float64.

    This is for agents that train with parameter servers. Their buffers are averaged whenever all agents synchronize.
    They make different numbers of steps, so counts are averaged, too.

    Attributes:
        flat: what this agent sends; empty if there are no buffers, or if each agent keeps its own.
        mean: where the mean over agents is written.
    """

    def __init__(self, models: Sequence[nn.Module], options: BucketOptions) -> None:
        self._model_buffers = ModelBuffers(models, options, counts=True)
        nbytes = 8 * self._model_buffers.numel
        self.flat = (
            options.allocate(nbytes).view(torch.float64)
            if nbytes
            else torch.zeros(0, dtype=torch.float64, device="cpu")
        )
        self.mean = options.allocate(nbytes).view(torch.float64) if nbytes and options.separate_mean else self.flat

    def copy_in(self) -> bool:
        """Write this agent's changes into ``flat``, and return whether there is anything to send."""
        self._model_buffers.copy_in(self.flat)
        return self.flat.numel() > 0

    def copy_out(self, share: float) -> None:
        """Apply the mean. ``share`` is the fraction of all agents that contributed to it."""
        mean: Tensor = self.mean if share == 1.0 else self.mean / share
        self._model_buffers.copy_out(mean)

    def mark_shared(self) -> None:
        """Take the present values as those that all agents have."""
        self._model_buffers.mark_shared()

    def shared_tensors(self) -> dict[int, Tensor]:
        """Return the shared value of each buffer, by the ``id`` of the buffer."""
        return self._model_buffers.shared_tensors()


def change_since(b: Tensor, before: Tensor) -> Tensor:
    """Return the change from ``before`` to ``b``; 0 where it starts from infinity."""
    return torch.where((b == before) | before.isinf(), torch.zeros_like(b), b - before)


def _round_whole_numbers(change: Tensor, dtype: torch.dtype) -> Tensor:
    """Round elements that are whole numbers but for a rounding error; for an integer ``dtype`` round all."""
    nearest = change.round()
    if not dtype.is_floating_point:
        return nearest
    tolerance = _ROUNDING_ERROR * torch.finfo(change.dtype).eps
    return torch.where((change - nearest).abs() <= nearest.abs() * tolerance + 2 * _ZERO, nearest, change)
