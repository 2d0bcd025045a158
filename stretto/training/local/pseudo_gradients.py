"""Pseudo-gradients: how far each agent's weights have moved since the last synchronization.

The *shared weights* are those that all agents had after the last synchronization. Then each agent's own optimizer moves
its own weights. The *pseudo-gradient* is the shared weights minus the agent's weights, so it has the sign of a
gradient. A synchronization consists of these steps:

1. The pseudo-gradients are averaged over agents.
2. The strategy's outer optimizer turns the mean into a step, which is subtracted from the shared weights.
3. The strategy's :class:`stretto.core.WeightUpdate` decides what the agent's own weights become.

Parameters are divided into *fragments*, which may be synchronized at different times. Each fragment consists of whole
parameters, and has its own buckets.

Each batch has a weight. If batches differ in size, an agent's gradients are multiplied by its weight before its own
optimizer uses them. So with plain SGD and one local step, the mean pseudo-gradient is that of the whole batch.

All agents share the shared weights, the model buffers as they were averaged last, and the state of the outer optimizer.
This is what a joining agent is given. The state of an agent's own optimizer stays with the agent.

All of this is kept in CPU memory. Shared weights and momentum are updated in place, piece by piece
(:mod:`stretto.training.local.transfers`), and on the model's device (:mod:`stretto.training.local.device_arithmetic`).
They have at least the precision of float32 (:mod:`stretto.training.local.half_precision`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import zip_longest
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from stretto.collectives import AllReduce
from stretto.collectives.allreduce import keeps_mean_encoded
from stretto.core import Codec, Strategy, TensorInfo, WeightUpdate, arithmetic
from stretto.core.allocator import long_lived_like
from stretto.core.devices import CPU, WorkingCopies, all_finite, copy_each, each_to_cpu, pinned, to_devices, upload
from stretto.core.round import RoundResult
from stretto.core.torch_internals import tree_map
from stretto.errors import Diverged, UsageError
from stretto.hooks.shared.dtypes import HALF_PRECISION
from stretto.hooks.shared.manual_edits import ManualEdits
from stretto.strategies.outer_optimizers import rates_of
from stretto.strategies.outer_step import SELF_TUNING, update_for
from stretto.strategies.weight_updates import Interpolate, KeepLocalProgress, Replace, RestartFromShared
from stretto.training.buckets.bucket import BUCKET_BYTES, Bucket, BucketOptions, exchanged_parameters
from stretto.training.buckets.exchanged_models import ExchangedModels
from stretto.training.buckets.model_buffers import ModelBuffers
from stretto.training.buckets.pieces import Piece
from stretto.training.local import half_precision
from stretto.training.local.device_arithmetic import DeviceArithmetic
from stretto.training.local.frozen_layers import FrozenLayers, find_changed
from stretto.training.local.half_precision import widened
from stretto.training.local.transfers import Transfer, Transfers

_REPLACE = Replace()


class _Mean(NamedTuple):
    """The mean pseudo-gradient of a piece (1-d), and a flag for each of its parameters:
    0 if no agent has changed it. The outer step is computed on the device of the mean.
    """

    elements: Tensor
    flags: Sequence[float]


class PseudoGradients:
    """The pseudo-gradients of ``models``.

    Args:
        strategy: its schedule says into how many fragments parameters are divided; its outer optimizer and its weight
            update are used.

    Attributes:
        transfers: the memory of the exchanges.
        on_device: decides which pieces a GPU computes.
        buckets: the buckets of all fragments, in order.
        fragments: for each fragment, the indices of its buckets.
        parameters: those of all buckets.
        weight: the weight of the batch that is being trained.
        share: this agent's weight in the mean. The shares of all agents have the mean 1.
        backward_ran: set to True when backward reaches a parameter.
        on_gradient: called then. The synchronizer sets it to ``Progress.on_local_gradient``.
        edits: finds out whether the script has changed weights between two steps.
        frozen_layers: finds out whether the script has frozen parameters.

    Raises:
        UsageError: there are more fragments than parameters.
    """

    def __init__(
        self, models: Sequence[nn.Module], strategy: Strategy, options: BucketOptions, max_bytes: int = BUCKET_BYTES
    ) -> None:
        self._models, self._outer_optimizer, self._weight_update = models, strategy.outer, strategy.landing
        self.model_buffers = ModelBuffers(models, options)
        self._rates, self.on_device = rates_of(strategy.outer), DeviceArithmetic(strategy, options)
        self.transfers = Transfers(
            _divide(exchanged_parameters(models), max(1, strategy.schedule.fragments), str(strategy)),
            (self.model_buffers.numel, self.model_buffers.dtype),
            options,
            max_bytes,
            one_at_a_time=isinstance(strategy.exchange, AllReduce)
            and strategy.beside is None
            and not isinstance(strategy.landing, RestartFromShared),
            # (Saved runs may have the state of any other optimizer for whole buckets.)
            divides=self._rates is not None or type(strategy.outer) in SELF_TUNING,
            in_place=keeps_mean_encoded(strategy),
            compression=_compression(strategy.codec),
        )
        self.buckets, self.fragments = self.transfers.buckets, self.transfers.fragments
        self._nonfinite_buckets = set[int]()
        self.weight = 1.0
        self.share = 1.0
        self.backward_ran = False
        self.on_gradient: Callable[[], None] = lambda: None
        self.parameters = [p for bucket in self.buckets for p in bucket.parameters]
        frozen = [p for p in models.frozen.values() if p.itemsize > 1] if isinstance(models, ExchangedModels) else []
        self.edits = ManualEdits(self.parameters, frozen, rotates=False)
        self.frozen_layers = FrozenLayers(self.parameters)
        self._shared_weights = [_long_lived_copies(bucket.parameters) for bucket in self.buckets]
        self._remainders = {
            index: long_lived_like(self._like_state(index)).zero_()
            for index, bucket in enumerate(self.buckets)
            if bucket.plan.dtype in HALF_PRECISION
        }
        """By bucket of half precision, what rounding has taken from its shared weights."""
        self._changed_in_rounds: dict[int, list[bool]] = {}
        """By bucket, which parameters this agent had changed when the first round of a synchronization began."""
        self._start_weights: dict[int, list[Tensor]] = {}
        """By bucket, the weights from which its pseudo-gradient is measured, if these are not the shared weights."""
        self._sent_weights: dict[int, list[Tensor]] = {}
        """By bucket, the agent's weights when its pseudo-gradient was sent."""
        self._outer_states = [
            self._make_state(index, self._outer_optimizer.init, self._like_state(index))
            for index in range(len(self.buckets))
        ]
        """For each bucket the state of the outer optimizer, or a list of states: :meth:`_has_states_by_piece`."""
        self._has_idle_agents = options.has_idle_agents
        self._contributors = 0
        """The number of agents in the mean that is being applied."""
        self._hooks = [p.register_hook(partial(self._weighted, index)) for index, p in enumerate(self.parameters)]

    def close(self) -> None:
        """Remove the hooks that weight gradients."""
        for hook in self._hooks:
            hook.remove()

    def write_bucket(self, index: int) -> None:
        """Write the pseudo-gradient and the changes of model buffers into the bucket, ready to be sent."""
        bucket = self.buckets[index]
        weights = self._write_pseudo_gradient(index, with_buffers=True)
        if self._weight_update.behind:
            self._sent_weights[index] = _long_lived_copies(weights)
        bucket.reset()  # (another fragment may have used its memory)
        _write_flags(bucket, self._find_changed(index, weights))
        bucket.prepare_to_send(self.share)

    def check_finite(self, indices: Sequence[int]) -> bool:
        """Return whether these buckets are finite, or all weights if there are none.

        Buckets that are not finite are set to zero, since some codecs cannot encode NaN or infinity.
        """
        if not indices:
            on_devices = [p for p in self.parameters if not p.is_cpu]
            return all(arithmetic.is_finite(p) for p in self.parameters if p.is_cpu) and all_finite(on_devices)
        finite = self._nonfinite_buckets.isdisjoint(indices)
        if not finite:
            for index in indices:
                self.buckets[index].flat.zero_()
        return finite

    def apply_mean(
        self, index: int, result: RoundResult, step: int, *, replace: bool = False, outer_step: bool = True
    ) -> None:
        """Update the shared weights by the mean of a bucket, and then the agent's own weights.

        Args:
            replace: the agent's weights become the shared weights, whatever the strategy says.
            outer_step: if False, the shared weights become the plain mean of all agents' weights.

        Raises:
            Diverged: the mean is not finite.
        """
        bucket, self._contributors = self.buckets[index], len(result.contributors)
        buffers, flags = bucket.finish(result, normalizes=self._has_idle_agents)
        for piece in self.transfers.pieces[index]:
            elements, device = bucket.mean_elements[piece.start : piece.stop], self._choose_device(piece)
            mean = _Mean(elements if device == CPU else upload([elements], device), [flags[i] for i, _ in piece.rows])
            self._apply(piece, mean, step, _REPLACE if replace else self._weight_update, outer_step=outer_step)
        self.model_buffers.copy_out(buffers)

    # The rounds of a model that is streamed

    def begin_rounds(self, buckets: Sequence[int]) -> None:
        """Note which parameters this agent has changed. A round has only some rows of them."""
        self._changed_in_rounds = {i: self._find_changed(i, self.buckets[i].parameters) for i in buckets}

    def write_round(self, transfers: Sequence[Transfer]) -> bool:
        """Do what :meth:`write_bucket` and :meth:`check_finite` do. The agent must not train until it is applied."""
        finite = True
        for transfer in transfers:
            piece, memory = transfer.piece, transfer.memory
            self.model_buffers.copy_in(memory.buffer_elements)
            _write_flags(memory, [self._changed_in_rounds[piece.bucket][i] for i, _ in piece.rows])
            finite &= self._write_piece(piece, memory)
        for transfer in () if finite else transfers:
            transfer.memory.flat.zero_()
        return finite

    def _write_piece(self, piece: Piece, memory: Bucket) -> bool:
        """Write the pseudo-gradient, or its payloads if the device can encode it. Return whether it is finite."""
        device = self._choose_device(piece) if self.on_device.count_shards(memory.local_elements) else CPU
        weights = piece.select(self.buckets[piece.bucket].parameters)
        shared = piece.select(self._shared_weights[piece.bucket])
        if device == CPU:
            finite = arithmetic.subtract(memory.local_elements, shared, each_to_cpu(weights))
            memory.prepare_to_send(self.share)
            return finite
        elements = torch.empty_like(memory.local_elements, device=device)
        starts = [x.to(device, non_blocking=True) for x in shared]
        finite = arithmetic.subtract(elements, starts, [x.to(device) for x in weights])
        memory.prepare_to_send(self.share, elements=elements)
        return finite and self.on_device.encode(elements, memory.local_elements)

    def apply_round(
        self, transfers: Sequence[Transfer], result: RoundResult, step: int, *, replace: bool, outer_step: bool
    ) -> None:
        """Do what :meth:`apply_mean` does."""
        self._contributors = len(result.contributors)
        for transfer in transfers:
            elements = self.on_device.read(transfer.memory.mean_elements, self._choose_device(transfer.piece))
            buffers, flags = transfer.memory.finish(
                result, reset=False, elements=elements, normalizes=self._has_idle_agents
            )
            update = _REPLACE if replace else self._weight_update
            self._apply(transfer.piece, _Mean(elements, flags), step, update, outer_step=outer_step)
            self.model_buffers.copy_out(buffers)

    # Exchanges whose result is applied when the next one starts

    def restart_from_shared(
        self,
        index: int,
        result: RoundResult | None,
        step: int,
        guess: float,
        *,
        outer_step: bool = True,
        keep_weights: bool = False,
    ) -> None:
        """Update the shared weights by the last mean of a bucket, and write its next pseudo-gradient into it.

        The agent continues from the new shared weights. Until the mean of the next pseudo-gradient is known, it adds a
        guess of the next outer step, made from its own pseudo-gradient.

        Args:
            result: the result of the last exchange; None if there was none.
            guess: the factor by which this agent's pseudo-gradient is multiplied for the guess; 0 for no guess.
            outer_step: as for :meth:`apply_mean`.
            keep_weights: the agent continues from its present weights instead.
        """
        self.edits.clear()
        bucket, shared = self.buckets[index], self._shared_weights[index]
        pseudo_gradient, weights = torch.empty_like(bucket.local_elements), each_to_cpu(bucket.parameters)
        self._subtract(index, pseudo_gradient, weights)
        changed = self._find_changed(index, weights)
        if result is not None:
            buffers, flags = bucket.finish(result, normalizes=self._has_idle_agents)
            self._contributors = len(result.contributors)
            (whole,) = self.transfers.pieces[index]
            self._step_shared(whole, _Mean(bucket.mean_elements, flags), step, outer_step=outer_step)
            self.model_buffers.copy_out(buffers)
        bucket.local_elements.copy_(pseudo_gradient)
        _write_flags(bucket, changed)
        self.model_buffers.copy_in(bucket.buffer_elements)
        bucket.prepare_to_send(self.share)
        if keep_weights:
            self._start_weights[index] = _copies(weights)
            return
        guessed_step, _ = self._outer_optimizer.update(widened(pseudo_gradient) * guess, self._outer_states[index])
        _zero_unchanged(guessed_step, shared, changed)
        start = self._shared_minus(index, guessed_step.to(pseudo_gradient.dtype)) if guess else _copies(shared)
        self._start_weights[index] = start
        copy_each(bucket.parameters, self._start_weights[index])

    # Averaging with some peers

    def compute(self, index: int) -> Tensor:
        """Return the pseudo-gradient of a bucket (1-d), in memory in which it can be averaged with peers."""
        self._write_pseudo_gradient(index)
        return self.buckets[index].local_elements

    def set_pseudo_gradient(self, index: int, pseudo_gradient: Tensor) -> None:
        """Change the agent's weights so that this is the pseudo-gradient of the bucket."""
        self.edits.clear()
        parameters = self.buckets[index].parameters
        weights = self._shared_minus(index, pseudo_gradient, [p if p.is_cpu else None for p in parameters])
        copy_each(parameters, weights)

    def add_pseudo_gradient(self, index: int, change: Tensor) -> None:
        """Change the agent's weights so that the pseudo-gradient of the bucket changes by this."""
        self.edits.clear()
        bucket = self.buckets[index]
        for piece, p in zip(to_devices(bucket.split(change), bucket.parameters), bucket.parameters, strict=True):
            p.sub_(piece)

    # State that all agents share

    def shared_tensors(self) -> dict[int, Tensor]:
        """Return the shared value of each parameter and model buffer, by its ``id``."""
        found = {
            id(p): shared
            for bucket, weights in zip(self.buckets, self._shared_weights, strict=True)
            for p, shared in zip(bucket.parameters, weights, strict=True)
        }
        return found | self.model_buffers.shared_tensors()

    def optimizer_states(self) -> list[Any]:
        """Return the state of the outer optimizer for each bucket, in plain values."""
        return list(self._outer_states)

    def shared_state(self) -> list[Any]:
        """Return :meth:`optimizer_states`, and after them the remainders of half-precision weights."""
        return [*self._outer_states, *self._remainders.values()]

    def load_shared(self, state: Sequence[Any]) -> None:
        """Load :meth:`shared_state`. The models have the shared weights and buffers already."""
        self.edits.clear()
        for bucket, weights in zip(self.buckets, self._shared_weights, strict=True):
            copy_each(weights, each_to_cpu(bucket.parameters))
        self._start_weights.clear()
        self._sent_weights.clear()
        self.model_buffers.mark_shared()
        self._outer_states = tree_map(_copy_if_tensor, list(state[: len(self.buckets)]))
        for remainder, saved in zip_longest(self._remainders.values(), state[len(self.buckets) :]):
            remainder[:] = 0.0 if saved is None else saved  # (older checkpoints have none)

    def share_own_weights(self, parameters: Sequence[Tensor]) -> None:
        """All agents have the same values of these parameters: make them the shared ones, without any momentum."""
        ids = set(map(id, parameters))
        for piece in (piece for pieces in self.transfers.pieces for piece in pieces):
            of_bucket = self.buckets[piece.bucket].parameters
            weights, shared = piece.select(of_bucket), piece.select(self._shared_weights[piece.bucket])
            kept = [id(of_bucket[i]) not in ids for i, _ in piece.rows]
            for p, x, is_kept in zip(weights, shared, kept, strict=True):
                if not is_kept:
                    x.copy_(p)
            if piece.bucket in self._remainders:
                _zero_unchanged(self._remainders[piece.bucket][piece.start : piece.stop], shared, kept)
            self._drop_momentum(piece, kept)
        for index, bucket in enumerate(self.buckets):
            if ids.issuperset(map(id, bucket.parameters)):
                self._outer_states[index] = self._make_state(index, self._outer_optimizer.init, self._like_state(index))

    def _drop_momentum(self, piece: Piece, kept: Sequence[float]) -> None:
        """Set the momentum of those parameters of a piece to zero that are not ``kept``."""
        state, by_piece = self._outer_states[piece.bucket], self._has_states_by_piece(piece.bucket)
        state = state[self.transfers.pieces[piece.bucket].index(piece)] if by_piece else state
        if not all(kept) and (momentum := self._outer_optimizer.momentum_of(state)) is not None:
            of_piece = momentum if by_piece else momentum[piece.start : piece.stop]
            _zero_unchanged(of_piece, piece.select(self._shared_weights[piece.bucket]), kept)

    @property
    def momentum(self) -> dict[int, Tensor]:
        """The momentum of the outer optimizer, by the ``id`` of parameters; empty if it has none."""
        found: dict[int, Tensor] = {}
        for index, (bucket, state) in enumerate(zip(self.buckets, self._outer_states, strict=True)):
            if self._has_states_by_piece(index):
                pieces = [x for x in map(self._outer_optimizer.momentum_of, state) if x is not None]
                momentum = torch.cat(pieces) if len(pieces) == len(state) else None
            else:
                momentum = self._outer_optimizer.momentum_of(state)
            if momentum is not None:
                found |= {id(p): piece for p, piece in zip(bucket.parameters, bucket.split(momentum), strict=True)}
        return found

    def load_momentum(self, momentum: Mapping[int, Tensor]) -> None:
        """Give the outer optimizer this momentum, if it uses any."""
        for index, bucket in enumerate(self.buckets):
            if any(id(p) in momentum for p in bucket.parameters):  # (some may not have been synchronized yet)
                pieces = [
                    momentum.get(id(p), torch.zeros(p.numel(), dtype=p.dtype, device="cpu")) for p in bucket.parameters
                ]
                make = self._outer_optimizer.state_from_momentum
                self._outer_states[index] = self._make_state(index, make, widened(torch.cat(pieces)))

    def _has_states_by_piece(self, index: int) -> bool:
        """Whether the outer optimizer treats each piece of this bucket as a bucket. One velocity can be sliced."""
        return self._rates is None and len(self.transfers.pieces[index]) > 1

    def _like_state(self, index: int) -> Tensor:
        """Return a tensor with the shape and dtype of a bucket's momentum, and any values."""
        mean = self.buckets[index].mean_elements
        return torch.empty_like(mean, dtype=torch.float32) if mean.dtype in HALF_PRECISION else mean

    def _make_state(self, index: int, make: Callable[[Tensor], Any], elements: Tensor) -> Any:
        if self._has_states_by_piece(index):
            return [make(elements[piece.start : piece.stop]) for piece in self.transfers.pieces[index]]
        return make(elements)

    # State of this agent alone

    @property
    def has_shared_weights(self) -> bool:
        """Whether the agent's own weights are the shared ones, in every element."""
        pairs = zip(self.buckets, self._shared_weights, strict=True)
        return not any(any(find_changed(shared, bucket.parameters)) for bucket, shared in pairs)

    def local_state(self) -> dict[str, Any]:
        """Return this agent's weights and buffers, and those from which its pseudo-gradients are measured."""
        return {
            "weights": [[p.detach() for p in bucket.parameters] for bucket in self.buckets],
            "buffers": self.buffers,
            "sent": self.model_buffers.local_state(),
            "bases": [[index, weights] for index, weights in sorted(self._start_weights.items())],
            "left": [[index, weights] for index, weights in sorted(self._sent_weights.items())],
        }

    def load_local_state(self, state: dict[str, Any]) -> None:
        """Load what :meth:`local_state` returned."""
        self.edits.clear()
        weights = (x for bucket_weights in state["weights"] for x in bucket_weights)
        for p, x in zip(self.parameters, weights, strict=True):
            p.copy_(x)
        for b, x in zip(self.buffers, state["buffers"], strict=True):
            b.copy_(x)
        self.model_buffers.load_local_state(state.get("sent", ()))
        self._start_weights, self._sent_weights = (
            {index: _copies(weights) for index, weights in state[name]} for name in ("bases", "left")
        )

    def _write_pseudo_gradient(self, index: int, *, with_buffers: bool = False) -> list[Tensor]:
        """Write the pseudo-gradient into the bucket, and return the agent's weights in CPU memory."""
        bucket = self.buckets[index]
        buffers = self.model_buffers.buffers if with_buffers and bucket.buffer_elements.numel() else []
        values, count = each_to_cpu([*bucket.parameters, *buffers]), len(bucket.parameters)
        self._subtract(index, bucket.local_elements, values[:count])
        if buffers:
            self.model_buffers.copy_in(bucket.buffer_elements, values[count:])
        return values[:count]

    def _shared_minus(self, index: int, change: Tensor, out: Sequence[Tensor | None] = ()) -> list[Tensor]:
        """Return the shared weights of a bucket minus ``change`` (1-d), in the tensors of ``out`` or in new ones."""
        triples = zip_longest(self._shared_weights[index], self.buckets[index].split(change), out)
        return [torch.sub(shared, piece.view(shared.shape), out=into) for shared, piece, into in triples]

    def _subtract(self, index: int, out: Tensor, weights: Sequence[Tensor]) -> None:
        """Write the pseudo-gradient of a bucket with these weights into ``out``, and note whether it is finite."""
        self._nonfinite_buckets.discard(index)
        if not arithmetic.subtract(out, self._start_weights.get(index, self._shared_weights[index]), weights):
            self._nonfinite_buckets.add(index)

    def _find_changed(self, index: int, weights: Sequence[Tensor]) -> list[bool]:
        if not self.share:
            return [False] * len(weights)
        return find_changed(self._start_weights.get(index, self._shared_weights[index]), weights)

    def _choose_device(self, piece: Piece) -> torch.device:
        """Return where a piece is computed. If that is a GPU, move what it reads and writes into pinned memory."""
        index = piece.bucket
        device = self.on_device.choose(piece.select(self.buckets[index].parameters))
        if device != CPU:
            self._shared_weights[index] = list(map(pinned, self._shared_weights[index]))
            if index in self._remainders:
                self._remainders[index] = pinned(self._remainders[index])
            if isinstance(self._outer_states[index], Tensor):
                self._outer_states[index] = pinned(self._outer_states[index])
        return device

    def _apply(self, piece: Piece, mean: _Mean, step: int, update: WeightUpdate, *, outer_step: bool) -> None:
        """Update a piece of the shared weights by its ``mean``, and then the agent's own weights."""
        self.edits.clear()
        self.on_device.before_outer_step(mean.elements.device)
        index = piece.bucket
        parameters, shared = piece.select(self.buckets[index].parameters), piece.select(self._shared_weights[index])
        on_cpu = all(p.is_cpu for p in parameters)
        if type(update) is KeepLocalProgress and index in self._sent_weights and on_cpu and self.transfers.is_streamed:
            self._step_shared(piece, mean, step, outer_step=outer_step)
            for p, new, at_start in zip(parameters, shared, piece.select(self._sent_weights[index]), strict=True):
                p.add_(torch.sub(new, at_start, out=at_start))  # (update.apply(), in place)
        elif not isinstance(update, Replace):
            weights = each_to_cpu(parameters)
            before = shared if type(update) in (KeepLocalProgress, Interpolate) else _copies(shared)  # (not read)
            sent = piece.select(self._sent_weights[index]) if index in self._sent_weights else weights
            self._step_shared(piece, mean, step, outer_step=outer_step)
            copy_each(parameters, list(map(update.apply, weights, sent, before, shared, strict=False)))
        elif on_cpu or not mean.elements.is_cpu:
            self._step_shared(piece, mean, step, parameters, outer_step=outer_step)
        else:
            self._step_shared(piece, mean, step, outer_step=outer_step)
            copy_each(parameters, shared)
        if piece.is_last:
            self._start_weights.pop(index, None)
            self._sent_weights.pop(index, None)

    def _step_shared(
        self, piece: Piece, mean: _Mean, step: int, copies: Sequence[Tensor] = (), *, outer_step: bool
    ) -> None:
        """Update a piece of the shared weights by its ``mean``, which is overwritten, and copy it to ``copies``."""
        index, finite, span = piece.bucket, True, slice(piece.start, piece.stop)
        self._drop_momentum(piece, mean.flags)
        lr, momentum = self._rates if outer_step and self._rates is not None else (1.0, 0.0)
        with WorkingCopies(mean.elements) as working:
            change, like = widened(mean.elements), piece.select(self._shared_weights[index])
            _zero_unchanged(change, like, mean.flags)  # (a codec may have sent a residual)
            if outer_step and self._rates is None and (finite := arithmetic.is_finite(change)):
                pruned = _find_pruned(change, like) if self._has_idle_agents else None
                change = self._update_outer_optimizer(piece, change, self._count_agents(mean), working)
                _zero_unchanged(change, like, mean.flags)
                change = change if pruned is None else change.masked_fill(pruned, 0.0)
            velocity = working.of(self._velocity(index)[span]) if momentum else None
            exact = shared = list(map(working.of, like))
            if index in self._remainders:
                exact = half_precision.join(shared, working.of(self._remainders[index][span]))
            if finite:
                finite = arithmetic.outer_step(change, exact, copies, lr=lr, momentum=momentum, velocity=velocity)
            if not finite:
                raise diverged_error(step)
            if exact is not shared:
                half_precision.split(exact, shared)

    def _count_agents(self, mean: _Mean) -> int:
        """Return the number of updates in a mean. The flags tell that, also to an agent that has just joined."""
        return round(self._contributors * max(mean.flags, default=0)) if self._has_idle_agents else self._contributors

    def _update_outer_optimizer(self, piece: Piece, mean: Tensor, agents: int, working: WorkingCopies) -> Tensor:
        """Return the step for the mean of a piece, and keep the new state."""
        states, at = self._outer_states, piece.bucket
        if self._has_states_by_piece(at):
            states, at = states[at], self.transfers.pieces[at].index(piece)
        parameters, before = piece.select(self.buckets[piece.bucket].parameters), working.to_device(states[at])
        if mean.is_cpu and self.on_device.lacks_room:  # (the isotropic step would use the device of the parameters)
            parameters = [mean.new_empty(()).expand(p.shape) for p in parameters]
        step, after = update_for(agents, self._outer_optimizer, mean, before, parameters)
        states[at] = working.to_cpu(after)
        return step

    def _velocity(self, index: int) -> Tensor:
        if self._outer_states[index] is None:  # (-0.0 + x is x for every x, so the first velocity is the mean itself)
            self._outer_states[index] = long_lived_like(self._like_state(index)).fill_(-0.0)
        velocity: Tensor = self._outer_states[index]
        return velocity

    @property
    def buffers(self) -> list[Tensor]:
        """The floating-point buffers of the models, each once."""
        found = {id(b): b for model in self._models for b in model.buffers()}
        return [b for b in found.values() if b.is_floating_point()]

    def _weighted(self, index: int, gradient: Tensor) -> Tensor | None:
        self.frozen_layers.with_gradient.add(index)
        self.backward_ran = True
        self.on_gradient()
        return gradient * self.weight if self.weight != 1.0 else None


def diverged_error(step: int) -> Diverged:
    """Return the error for weights that are not finite."""
    return Diverged(f"after {step} steps weights are not finite: lower the learning rate, or the outer learning rate")


def _write_flags(bucket: Bucket, changed: Sequence[bool]) -> None:
    if all(changed):
        bucket.flags.fill_(1.0)
    else:
        bucket.flags.copy_(torch.tensor(changed, device="cpu"))


def _zero_unchanged(elements: Tensor, parameters: Sequence[Tensor], flags: Sequence[float]) -> None:
    """Set those ``elements`` (1-d) to zero that belong to parameters whose flag is 0."""
    if not all(flags):
        for x, flag in zip(elements.split([p.numel() for p in parameters]), flags, strict=True):
            if not flag:
                x.zero_()


def _find_pruned(mean: Tensor, weights: Sequence[Tensor]) -> Tensor | None:
    """Return where weights are 0 and no agent has moved them. An outer step on whole matrices would fill these in."""
    if all(x.count_nonzero() == x.numel() for x in weights):
        return None
    return torch.cat([(x == 0).reshape(-1) for x in weights]).to(mean.device) & (mean == 0)


def _compression(codec: Codec) -> float:
    """Return how many times fewer bytes the codec sends for a typical matrix."""
    like = TensorInfo((1024, 1024), torch.float32)
    return like.numel * like.dtype.itemsize / max(1, codec.size(like))


def _divide(parameters: Sequence[nn.Parameter], count: int, strategy: str) -> list[Sequence[nn.Parameter]]:
    """Divide parameters, in order, into ``count`` fragments with about equal numbers of elements."""
    if count > len(parameters):
        raise UsageError(f"{strategy}: {count} fragments of {len(parameters)} parameters: give at most as many")
    total, fragments, start, elements_before = sum(p.numel() for p in parameters), [], 0, 0
    for number in range(1, count + 1):
        stop, elements = start, elements_before
        last = len(parameters) - (count - number)  # each of the other fragments needs at least one parameter
        while stop < last and (stop == start or 2 * elements + parameters[stop].numel() <= 2 * total * number // count):
            elements += parameters[stop].numel()
            stop += 1
        stop = last if number == count else stop
        fragments.append(parameters[start:stop])
        start, elements_before = stop, sum(p.numel() for p in parameters[:stop])
    return fragments


def _copies(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return copies in CPU memory."""
    return [x.detach().clone() for x in each_to_cpu(tensors)]


def _long_lived_copies(tensors: Sequence[Tensor]) -> list[Tensor]:
    return [long_lived_like(x).copy_(x.detach()) for x in each_to_cpu(tensors)]


def _copy_if_tensor(x: Any) -> Any:
    return _long_lived_copies([widened(x)])[0] if isinstance(x, Tensor) else x
