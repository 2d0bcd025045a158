"""Flat buckets: the tensors in which gradients, or pseudo-gradients, are exchanged.

The elements of a bucket are, in this order:

1. the gradients of its parameters,
2. one *flag* for each parameter: 1 if this agent has a gradient for it, else 0,
3. the *weight* of this agent,
4. its *requests* to the others (:class:`Requests`),
5. in the last bucket only: changes of model buffers (:mod:`stretto.training.buckets.model_buffers`).

All of it is averaged over agents in one exchange. So the mean also says whether any agent has used a parameter, and
whether any agent has a request.

An agent's gradients are multiplied by its weight before they are sent. If other agents took part than were expected
when the weights were chosen, the mean is divided by the mean weight: this gives the exact mean over those who took
part.

As in PyTorch's ``DistributedDataParallel``, parameters are laid out in reverse order, since backward reaches the last
layers first.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

import torch
from torch import Tensor, nn

from stretto.core import Network, ParameterInfo
from stretto.core.devices import CPU, each_to_cpu
from stretto.core.round import BucketLayout, RoundResult
from stretto.core.storages import own_storage
from stretto.core.torch_internals import flatten
from stretto.errors import UsageError
from stretto.training.buckets.exchanged_models import ExchangedModels
from stretto.training.buckets.gradient_noise import GradientNoise

BUCKET_BYTES = 4 << 20
"""The size of a bucket: it is closed when its parameters have at least this many bytes."""
MIN_ROUND_BYTES = 8 << 20
"""A model is streamed only if its rounds have this size. For a smaller one their delays cost more than the memory."""

type BufferRule = Literal["mean", "broadcast", "local"]


class Requests(NamedTuple):
    """What an agent requests of the others with an exchange. In the mean: what any agent requests.

    Attributes:
        checkpoint: save a checkpoint.
        join: let a waiting agent join.
        switch: change the strategy.
        parameters_changed: lay the buckets out again, since other parameters are trained than are exchanged.
        batch_skipped: the script skipped a batch, so count its samples as not trained.
        weights_edited: the script changed weights between two steps, so average them without an outer step.
        writing: the agent still writes the previous checkpoint, so begin no other.
        separate_folder: not all agents see one folder for checkpoints, so write complete ones to each.
        weights_written: the script loaded or froze weights, so make a full synchronization, and compare them after it.
    """

    checkpoint: bool = False
    join: bool = False
    switch: bool = False
    parameters_changed: bool = False
    batch_skipped: bool = False
    weights_edited: bool = False
    writing: bool = False
    separate_folder: bool = False
    weights_written: bool = False

    @property
    def need_exchange(self) -> bool:
        """Whether any request is a reason for an exchange. Two only matter in one that takes place anyway."""
        return any(self._replace(writing=False, separate_folder=False))


NO_REQUESTS: Final = Requests()
_SMALL_NUMEL: Final = 1 << 16
"""Up to this many elements, copying all gradients in one call takes less time than copying them one by one."""
NEGLIGIBLE_WEIGHT: Final = 2.0**-30
"""The weight of a batch without samples, if its gradients are added to those of others: 0 could not be undone."""
_WEIGHT_TOLERANCE: Final = 1e-5
"""How far the mean weight may be from 1 because of rounding."""
EXTRA_NUMEL: Final = 1 + len(NO_REQUESTS)
"""Elements of each bucket for the weight and the requests."""


@dataclass(frozen=True, slots=True)
class BucketOptions:
    """Where buckets are allocated, and how model buffers are exchanged.

    Attributes:
        allocate: ``allocate(nbytes)`` returns memory (uint8) that the communicator can access. It may hold old values.
        separate_mean: whether the mean needs other memory than what is sent.
        buffer_rule: what floating-point model buffers become: the ``"mean"`` over agents, those of the first agent
            (``"broadcast"``), or unchanged (``"local"``).
        is_first_agent: returns whether the others take this agent's buffers with the rule ``"broadcast"``.
        gradient_noise: collects the sums for the gradient noise scale, if it is measured.
        min_round_bytes: see :mod:`stretto.training.local.transfers`; 0 if a synchronization must be one round.
        network: returns the measurement that all agents have; None if they are on one host.
        hosts: returns the host of each agent.
        device: where pseudo-gradients of parameters in CPU memory are computed.
        has_stand_ins: whether the models only stand in for those of a script. Their owner then finds the tensors that
            an exchange has written by their version counters.
        has_idle_agents: whether agents may exchange without an update. The outer step does not count those.
    """

    allocate: Callable[[int], Tensor]
    separate_mean: bool = False
    buffer_rule: BufferRule = "mean"
    is_first_agent: Callable[[], bool] = lambda: True
    gradient_noise: GradientNoise | None = None
    min_round_bytes: int = 0
    network: Callable[[], Network | None] = lambda: None
    hosts: Callable[[], tuple[int, ...]] = tuple
    device: torch.device = CPU
    has_stand_ins: bool = False
    has_idle_agents: bool = False


@dataclass(frozen=True, slots=True)
class BucketEntry:
    """The place of one parameter in its bucket: the index of the parameter, and where its elements start and stop."""

    parameter: int
    start: int
    stop: int


@dataclass(frozen=True, slots=True)
class BucketPlan:
    """The layout of one bucket.

    Attributes:
        gradient_numel: elements of all gradients.
        numel: elements of the whole bucket, with flags, weight, requests and buffers.
    """

    dtype: torch.dtype
    entries: tuple[BucketEntry, ...]
    gradient_numel: int
    numel: int


def plan_buckets(
    sizes: Sequence[tuple[int, torch.dtype]],
    buffer_numel: int = 0,
    max_bytes: int = BUCKET_BYTES,
    buffer_dtype: torch.dtype = torch.float32,
) -> tuple[BucketPlan, ...]:
    """Distribute parameters over buckets of about ``max_bytes``, the last parameter first.

    The result depends on the arguments only, so all agents get the same plan for the same model.

    Args:
        sizes: number of elements and dtype of each parameter. A bucket holds parameters of one dtype.
        buffer_numel: elements of model buffers; they are added to the last bucket that has ``buffer_dtype``.
    """
    plans: list[BucketPlan] = []
    by_dtype: dict[torch.dtype, list[int]] = {}
    for i in reversed(range(len(sizes))):
        by_dtype.setdefault(sizes[i][1], []).append(i)
    for dtype, members in by_dtype.items():
        entries: list[BucketEntry] = []
        at = 0
        for i in members:
            entries.append(BucketEntry(i, at, at + sizes[i][0]))
            at += sizes[i][0]
            if at * dtype.itemsize >= max_bytes:
                plans.append(BucketPlan(dtype, tuple(entries), at, at + len(entries) + EXTRA_NUMEL))
                entries, at = [], 0
        if entries:
            plans.append(BucketPlan(dtype, tuple(entries), at, at + len(entries) + EXTRA_NUMEL))
    if buffer_numel:
        at = max((i for i, p in enumerate(plans) if p.dtype == buffer_dtype), default=len(plans))
        last = plans[at] if at < len(plans) else BucketPlan(buffer_dtype, (), 0, EXTRA_NUMEL)
        plans[at : at + 1] = [BucketPlan(last.dtype, last.entries, last.gradient_numel, last.numel + buffer_numel)]
    return tuple(plans)


class Bucket:
    """One bucket of this agent.

    Attributes:
        flat: the tensor that is sent.
        mean: where the mean over agents is written; it may be ``flat`` itself.
        parameters: its parameters, in the order of their gradients.
        views: for each parameter, the part of ``flat`` that holds its gradient. It becomes ``parameter.grad``.
        mean_views: the same for ``mean``.
        flags: the flags of the parameters in ``flat``.
        arrived: for each parameter, whether its gradient has been copied since the last exchange.
        missing: the number of gradients that have not been copied.
        piece_stops: where its pieces end, if it is exchanged in several (:mod:`stretto.training.buckets.pieces`).
    """

    def __init__(
        self,
        plan: BucketPlan,
        flat: Tensor,
        parameters: Sequence[nn.Parameter],
        mean: Tensor | None = None,
        noise: GradientNoise | None = None,
    ) -> None:
        self.plan, self.flat = plan, flat
        self._noise, self._times_sent, self._records_mean = noise, 0, False
        self.mean = flat if mean is None else mean
        self.parameters = [parameters[entry.parameter] for entry in plan.entries]
        self.views = self._gradient_views(flat)
        self.mean_views = self._gradient_views(own_storage(self.mean))
        self.arrived = [False] * len(self.views)
        self.missing = len(self.views)
        self.piece_stops: tuple[int, ...] = ()
        self._on_device: dict[int, Tensor] = {}
        """Gradients that have arrived on a GPU, by index. They are copied together."""
        self._sent = self._sections(flat)
        self._averaged = self._sent if mean is None else self._sections(mean)
        self.flags = self._sent[1]
        self.flags.fill_(1.0)

    def split(self, elements: Tensor) -> Sequence[Tensor]:
        """Split ``elements`` (1-d, one for each gradient element of this bucket) by parameter."""
        return torch.split(elements, [p.numel() for p in self.parameters])

    @property
    def local_elements(self) -> Tensor:
        """This agent's gradients, as they are sent."""
        return self._sent[0]

    @property
    def buffer_elements(self) -> Tensor:
        """The part of ``flat`` for model buffers; empty except in one bucket."""
        return self._sent[4]

    @property
    def mean_elements(self) -> Tensor:
        """The mean of the gradients."""
        return self._averaged[0]

    @property
    def requests(self) -> Requests:
        """What any agent has requested in the last exchange."""
        return Requests(*(self._averaged[3] > 0).tolist())

    def _gradient_views(self, flat: Tensor) -> list[Tensor]:
        return [flat[e.start : e.stop].view_as(p) for e, p in zip(self.plan.entries, self.parameters, strict=True)]

    def _sections(self, flat: Tensor) -> Sequence[Tensor]:
        """Split ``flat`` into gradients, flags, weight, requests and model buffers."""
        gradients, flags = self.plan.gradient_numel, len(self.plan.entries)
        buffers = len(flat) - gradients - flags - EXTRA_NUMEL
        return torch.split(flat, [gradients, flags, 1, len(NO_REQUESTS), buffers])

    def copy_gradient(self, index: int) -> None:
        """Copy the gradient of a parameter into the bucket, and let ``.grad`` be a view of it.

        A gradient on a GPU stays there, and is copied in :meth:`copy_missing`.

        Raises:
            UsageError: the gradient is sparse, or has another dtype than the parameter had in ``prepare()``.
        """
        parameter, view = self.parameters[index], self.views[index]
        grad = parameter.grad
        if grad is None:
            view.zero_()
            self.flags[index] = 0.0
        elif grad.is_sparse:
            raise UsageError(
                f"the gradient of an embedding of shape {list(parameter.shape)} is sparse, and only parameter servers "
                "can exchange that: use Embedding(sparse=False), or a strategy with servers, such as asp()"
            )
        elif grad.device != view.device:
            self._check_dtype(grad)
            self._on_device[index] = grad
        elif grad.data_ptr() != view.data_ptr():
            self._check_dtype(grad)
            view.copy_(grad.detach())
            parameter.grad = view
        if not self.arrived[index]:
            self.arrived[index] = True
            self.missing -= 1

    @property
    def is_small(self) -> bool:
        """Whether all gradients are copied in one call, when backward has ended."""
        return self.plan.gradient_numel <= _SMALL_NUMEL

    def _check_dtype(self, gradient: Tensor) -> None:
        if gradient.dtype != self.local_elements.dtype:
            raise UsageError(
                f"the model had parameters of {self.local_elements.dtype} in prepare(), and has gradients of "
                f"{gradient.dtype} now: change its dtype before prepare(), as with model.double()"
            )

    def copy_missing(self, others: Sequence[Tensor] = ()) -> list[Tensor]:
        """Copy the gradients that have not been copied yet.

        Returns:
            The values of ``others`` in CPU memory, which saves them a wait for the GPU of their own.
        """
        self._collect_missing()
        indices, gradients = list(self._on_device), list(self._on_device.values())
        self._on_device.clear()
        values = each_to_cpu([*gradients, *others])
        for index, gradient in zip(indices, values, strict=False):
            self.views[index].copy_(gradient)
        return values[len(indices) :]

    def _collect_missing(self) -> None:
        """Let all gradients arrive. Those of a small model are copied together."""
        found = [p.grad for p in self.parameters] if self.is_small and not any(self.arrived) else []
        gradients = [g for g in found if g is not None and g.is_cpu and not g.is_sparse]
        if gradients and len(gradients) == len(found):
            flat = flatten(gradients)
            self._check_dtype(flat)
            self.local_elements.copy_(flat)
            self.arrived, self.missing = [True] * len(self.views), 0
            return
        for index, arrived in enumerate(self.arrived):
            if not arrived:
                self.copy_gradient(index)

    def prepare_to_send(
        self,
        weight: float,
        requests: Requests = NO_REQUESTS,
        share: float | None = None,
        elements: Tensor | None = None,
    ) -> None:
        """Multiply gradients and buffers by this agent's ``weight``, and write the weight and its requests.

        Args:
            share: the mean weight of all batches, if the gradients are those of several. The mean is divided by it if
                an agent is lost: the last batch alone may have next to no weight.
            elements: the gradients, if they are on a device, and not in the bucket.
        """
        share = weight if share is None or not weight else share
        gradients, _, weight_element, request_elements, buffers = self._sent
        gradients = gradients if elements is None else elements
        if self._noise is not None:
            self._records_mean = self._noise.record_local(gradients, self._times_sent)
            self._times_sent += 1
        weight_element.fill_(share)
        request_elements.zero_()
        if any(requests):
            request_elements.copy_(torch.tensor(requests, device="cpu"))
        for x, factor in (gradients, weight), (buffers, share):
            if not factor:  # (0 * NaN would be NaN)
                x.zero_()
            elif factor != 1.0:
                x.mul_(factor)

    def load_mean(self, mean: Tensor, *, buffer_changes: bool = True) -> None:
        """Load a mean from a checkpoint. Older versions stored fewer requests; the others are then 0.

        Args:
            buffer_changes: whether ``mean`` has changes of model buffers. Older versions stored their values, which are
                ignored.
        """
        buffers = self.buffer_elements.numel()
        others = min(len(mean), len(self.mean)) - buffers
        self.mean.zero_()
        self.mean[:others] = mean[:others]
        if buffer_changes and buffers:
            self.mean[-buffers:] = mean[-buffers:]

    def finish(
        self,
        result: RoundResult | None = None,
        *,
        reset: bool = True,
        elements: Tensor | None = None,
        normalizes: bool = False,
    ) -> tuple[Tensor, list[float]]:
        """Correct the mean for agents that did not take part, and get ready for the next gradients.

        Args:
            reset: False leaves ``flat`` as it is, since another bucket has taken over its memory.
            elements: the mean of the gradients, if it was moved to a device.
            normalizes: whether to correct a complete round too. A round that has lost only a newcomer is complete,
                although the weights may have counted that newcomer.

        Returns:
            The mean change of model buffers (zeros if it has no samples of any agent), and the mean flags.
        """
        in_bucket, flags, weight, _, buffers = self._averaged
        elements = in_bucket if elements is None else elements
        is_off = (normalizes or buffers.numel()) and abs(float(weight) - 1) > _WEIGHT_TOLERANCE
        if result is not None and (not result.complete or (normalizes and is_off)) and float(weight) > 0:
            # (A GPU would multiply by the reciprocal of a number in CPU memory, which rounds differently.)
            elements.div_(weight if elements.is_cpu else weight.to(elements.device))
        if buffers.numel() and is_off:  # (also if everybody took part)
            buffers.copy_(buffers / weight if float(weight) > 0 else torch.zeros_like(buffers))
        if self._noise is not None and self._records_mean:
            self._noise.record_mean(elements)
        mean_flags = flags.tolist()
        if reset:
            self.reset()
        return buffers, mean_flags

    def reset(self) -> None:
        """Get ready for the next gradients."""
        self.flags.fill_(1.0)
        self._on_device.clear()
        self.arrived = [False] * len(self.views)
        self.missing = len(self.views)


def exchanged_parameters(models: Sequence[nn.Module]) -> list[nn.Parameter]:
    """Return the parameters of all ``models`` that are exchanged, each once."""
    if isinstance(models, ExchangedModels):
        return list(models.exchanged.values())
    return list({id(p): p for m in models for p in m.parameters() if p.requires_grad}.values())


def make_buckets(
    parameters: Sequence[nn.Parameter],
    buffer_numel: int,
    options: BucketOptions,
    max_bytes: int = BUCKET_BYTES,
    buffer_dtype: torch.dtype = torch.float32,
) -> list[Bucket]:
    """Allocate the buckets that :func:`plan_buckets` plans for these parameters."""
    plans = plan_buckets([(p.numel(), p.dtype) for p in parameters], buffer_numel, max_bytes, buffer_dtype)
    flats = _allocate(plans, options.allocate)
    means = _allocate(plans, options.allocate) if options.separate_mean else [None] * len(plans)
    return [Bucket(p, f, parameters, m, options.gradient_noise) for p, f, m in zip(plans, flats, means, strict=True)]


def bucket_layouts(buckets: Sequence[Bucket], infos: Mapping[int, ParameterInfo]) -> list[BucketLayout]:
    """Describe each bucket for the communicator. ``infos`` has an entry for each parameter, by its ``id``."""
    return [
        BucketLayout(
            b.plan.gradient_numel,
            tuple(infos[id(p)] for p in b.parameters),
            str(b.plan.dtype).removeprefix("torch."),
            b.piece_stops,
        )
        for b in buckets
    ]


def _allocate(plans: Sequence[BucketPlan], allocate: Callable[[int], Tensor]) -> list[Tensor]:
    memory = allocate(sum(padded_bytes(p) for p in plans))
    flats, at = [], 0
    for plan in plans:
        flats.append(memory[at : at + plan.numel * plan.dtype.itemsize].view(plan.dtype))
        at += padded_bytes(plan)
    return flats


def padded_bytes(plan: BucketPlan) -> int:
    """The size of a bucket, rounded up to whole cache lines."""
    return -(-plan.numel * plan.dtype.itemsize // 64) * 64
