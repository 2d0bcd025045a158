"""The processes of one agent, and how the batches of the first process reach the others.

Only the first process loads data. With each batch it sends the others everything that they need to do the same step:
the state of the random generators, the weight of the batch, and the current strategy.
"""

from __future__ import annotations

import atexit
import math
import sys
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

from stretto.core import Strategy
from stretto.core.registry import parse
from stretto.core.torch_internals import set_group_timeout, tree_leaves
from stretto.errors import UnknownName, UsageError
from stretto.parallel.clipping import patch_clip_grad_norm
from stretto.parallel.copies import ReplicatedParameters, results_may_differ
from stretto.parallel.generators import get_generator_states, load_generator_states
from stretto.parallel.loss_scaling import patch_grad_scaler
from stretto.parameter_server.options import ServerOptions
from stretto.transport.c10d import GLOO_TIMEOUT

KINDS: Final = ("pipeline", "sharded", "tensor")
"""What is split: the sequence of layers; parameters, optimizer state and batch; single layers. The last dimension of
the mesh communicates most, so its processes are neighbors."""


@dataclass(frozen=True)
class ParallelLayout:
    """How a model is split over the processes of an agent.

    Attributes:
        sizes: pairs of a kind of parallelism and the number of processes, in the order of :data:`KINDS`.
    """

    sizes: tuple[tuple[str, int], ...]

    @classmethod
    def parse(cls, text: str) -> ParallelLayout:
        """Parse a text such as ``"tensor=2, pipeline=3"``.

        >>> ParallelLayout.parse("tensor=2, pipeline=3")
        ParallelLayout(sizes=(('pipeline', 3), ('tensor', 2)))

        Raises:
            UsageError: the text is no list of kinds with numbers of at least 1.
        """
        sizes: dict[str, int] = {}
        for part in text.split(","):
            name, mark, count = (word.strip() for word in part.partition("="))
            if name not in KINDS:
                raise UnknownName("kind of parallelism", name, KINDS)
            if not mark or not count.isdecimal() or int(count) < 1 or name in sizes:
                raise UsageError(f"replica={text!r}: write each kind once with its processes, such as 'tensor=2'")
            sizes[name] = int(count)
        return cls(tuple((name, sizes[name]) for name in KINDS if name in sizes))

    @property
    def size(self) -> int:
        """The number of processes per agent."""
        return math.prod(size for _, size in self.sizes)

    def __str__(self) -> str:
        return ", ".join(f"{name}={size}" for name, size in self.sizes)


_TENSOR: Final = "tensor"
_SYNCHRONIZED_BATCHES: Final = 8
"""For so many batches after a change of members copies are made equal: by then all processes have noticed it."""


class StepMessage(NamedTuple):
    """What the first process tells the others with a batch.

    Attributes:
        weight: the weight of the gradients in the mean over agents.
        steps: the steps of the run so far.
        strategy: the current strategy.
        switch_pending: whether the strategy is about to change.
        last_saved_step: the step of the last checkpoint.
    """

    weight: float
    steps: int
    strategy: str
    switch_pending: bool
    last_saved_step: int


class ReplicaGroup:
    """The processes of one agent, as seen by one of them.

    Attributes:
        layout: how the model is split.
        rank: the number of this process in its agent.
        mesh: the ``DeviceMesh`` of all processes of the agent, with a dimension for each kind of parallelism.
    """

    def __init__(self, layout: ParallelLayout, rank: int, store: Any) -> None:
        self.layout, self.rank = layout, rank
        dist.init_process_group("gloo", store=store, rank=rank, world_size=layout.size, timeout=GLOO_TIMEOUT)
        atexit.register(self.close)
        names, sizes = zip(*layout.sizes, strict=True)
        self._copies_may_differ = False
        self._share = 1.0
        self.mesh: DeviceMesh = init_device_mesh("cpu", sizes, mesh_dim_names=names)
        for group in self.mesh.get_all_groups():  # (new groups do not take over the timeout)
            set_group_timeout(group, GLOO_TIMEOUT)
        self._copies = ReplicatedParameters(self.mesh) if self.has("tensor") else None
        self._models: list[nn.Module] = []
        patch_clip_grad_norm({kind: self.rank_and_size(kind)[0] for kind in ("sharded", "tensor")}, self._models)
        patch_grad_scaler(self._models)

    @property
    def leads(self) -> bool:
        """Whether this is the first process of the agent, which loads the data."""
        return self.rank == 0

    @property
    def checkpoint_part(self) -> tuple[str, tuple[int, int]]:
        """The layout as a name for a folder; the number of this process, and of all."""
        return str(self.layout).replace(" ", ""), (self.rank, self.layout.size)

    def has(self, kind: str) -> bool:
        """Whether this kind of parallelism is used."""
        return dict(self.layout.sizes).get(kind, 1) > 1

    def rank_and_size(self, kind: str) -> tuple[int, int]:
        """Return the rank of this process along a dimension of the mesh, and the size of the dimension."""
        if kind not in dict(self.layout.sizes):
            return 0, 1
        return self.mesh.get_local_rank(kind), self.mesh.size(self.mesh.mesh_dim_names.index(kind))  # type: ignore[union-attr]

    def adapt_strategy(self, strategy: Strategy) -> Strategy:
        """Return the strategy that this process uses if its agent uses the given one.

        Raises:
            UsageError: agents of several processes do not support the strategy.
        """
        server = strategy.exchange
        if not isinstance(server, ServerOptions):
            return strategy
        if self.has("sharded"):
            raise UsageError(f"{strategy}: parameter servers cannot be used with sharded=N: use tensor=N")
        if server.staleness == 0:
            raise UsageError(
                f"{strategy}: this strategy cannot be used by agents of several processes: use allreduce, which makes "
                "the same steps"
            )
        if self.leads:
            return strategy
        # (only the first process waits for other agents)
        return replace(strategy, exchange=replace(server, staleness=None))

    def broadcast_text(self, text: str) -> str:
        """Return the text of the first process."""
        if self.leads:
            self._broadcast(text)
            return text
        return str(self._receive())

    def mean(self, value: float) -> float:
        """Average a number over the processes that have different parts of the batch."""
        if not self.has("sharded"):
            return value
        x = torch.tensor([value * self._share], dtype=torch.float64)
        dist.all_reduce(x, group=self.mesh["sharded"].get_group())
        return float(x) / self.rank_and_size("sharded")[1]

    def close(self) -> None:
        """Leave the process group when all processes are done; at once if the script has failed."""
        if not dist.is_initialized():
            return
        if getattr(sys, "last_value", None) is None:
            with suppress(RuntimeError):  # (another process may have died)
                dist.barrier()
        dist.destroy_process_group()

    def weight_gradients(self, models: Sequence[nn.Module]) -> None:
        """Weight the gradients of these models by the number of samples that this process has of each batch."""
        self._models += models
        if self.has("sharded") and not self.has("pipeline"):
            for model in models:
                model.register_forward_hook(lambda *called: self._scale_gradients(called[-1]))

    def _scale_gradients(self, out: Any) -> None:
        """The forward hook: scale the gradients of the model's output."""
        share = self._share
        for x in tree_leaves(out) if share != 1 else ():
            if isinstance(x, Tensor) and x.requires_grad:
                x.register_hook(lambda gradient: gradient * share)

    def track_copies(self, models: Sequence[nn.Module], *, differ: bool) -> None:
        """Keep parameters equal of which several processes have a copy.

        They stay equal by themselves if all processes exchange them in the same way.

        Args:
            differ: whether the processes may get different results for the same parameter.
        """
        if self._copies is not None:
            self._copies.add(models)
        self._copies_may_differ |= differ

    def send_batches(
        self, batches: Iterator[Any], get_world_number: Callable[[], int], get_message: Callable[[], StepMessage]
    ) -> Iterator[Any]:
        """Yield the batches of the first process, and send them to the others.

        If agents have joined or left, the last exchange may have had different results in different processes. Then
        copies of parameters are made equal again before the next batches.

        Args:
            get_world_number: returns a number that changes when agents join or leave.
            get_message: returns what the other processes need to know.
        """
        world_number, remaining = get_world_number(), 0
        for batch in batches:
            message = get_message()
            differs = (
                get_world_number() != world_number or self._copies_may_differ or results_may_differ(message.strategy)
            )
            world_number, remaining = get_world_number(), _SYNCHRONIZED_BATCHES if differs else remaining - 1
            self._broadcast([batch, remaining > 0, get_generator_states(), *message])
            if remaining > 0:
                self.synchronize_copies()
            yield self._take_part(batch)
        self._broadcast(remaining > 0)
        if remaining > 0:
            self.synchronize_copies()

    def receive_batches(self, before_batch: Callable[[StepMessage], None]) -> Generator[Any, None, bool]:
        """Yield the batches that the first process sends.

        Args:
            before_batch: called with the message that comes with each batch.

        Returns:
            Whether to call :meth:`synchronize_copies` after the last step.
        """
        adapted: dict[str, str] = {}
        while not isinstance(received := self._receive(), bool):
            batch, synchronizes, generator_states, *fields = received
            message = StepMessage(*fields)
            if message.strategy not in adapted:
                adapted = {message.strategy: str(self.adapt_strategy(parse(message.strategy, "strategy")))}
            before_batch(message._replace(strategy=adapted[message.strategy]))
            if synchronizes:
                self.synchronize_copies()
            load_generator_states(generator_states, self.rank_and_size("pipeline")[0])
            yield self._take_part(batch)
        return received

    def synchronize_copies(self) -> None:
        """Make parameters equal of which several processes have a copy."""
        if self._copies is not None:
            self._copies.synchronize()

    def _take_part(self, batch: Any) -> Any:
        """Return the part of the batch for this process, if the batch is split."""
        rank, size = self.rank_and_size("sharded")
        if size == 1:
            return batch
        parts = []
        for x in batch if isinstance(batch, tuple | list) else (batch,):
            if not isinstance(x, Tensor) or (len(x) % size and self.has("pipeline")):
                raise UsageError(
                    f"a batch of {len(x) if isinstance(x, Tensor) else type(x).__name__} cannot be split over {size} "
                    "processes (sharded=N): use tensors, and with a pipeline a batch size that is a multiple of N"
                )
            part = x.tensor_split(size)[rank]
            self._share = len(part) * size / len(x)
            parts.append(part if len(part) else x[:1])  # (one sample, with weight 0)
        return tuple(parts) if isinstance(batch, tuple | list) else parts[0]

    def _broadcast(self, value: Any) -> None:
        """Send a value to the other processes, as JSON with tensors beside it."""
        tensors: list[Tensor] = []
        text = msgspec.json.encode(_to_json(value, tensors))
        length = torch.tensor([len(text)])
        dist.broadcast(length, 0)
        dist.broadcast(torch.frombuffer(bytearray(text), dtype=torch.uint8), 0)
        for x in tensors:
            if x.numel():
                dist.broadcast(x.contiguous(), 0)

    def _receive(self) -> Any:
        """Return the value that the first process sends."""
        length = torch.zeros(1, dtype=torch.int64)
        dist.broadcast(length, 0)
        text = torch.empty(int(length), dtype=torch.uint8)
        dist.broadcast(text, 0)

        def receive_tensor(sizes: list[int], dtype: str) -> Tensor:
            x = torch.empty(sizes, dtype=getattr(torch, dtype))
            if x.numel():
                dist.broadcast(x, 0)
            return x

        return _from_json(msgspec.json.decode(text.numpy().tobytes()), receive_tensor)


class FollowerLoader:
    """The loader of a process that gets its batches from the first process of its agent.

    Args:
        on_start: called before the first batch.
        before_batch: called with the message that comes with each batch.
        on_end: called after the last batch.
        on_empty: called instead if there are no batches, because the epoch is already trained.
    """

    def __init__(
        self,
        team: ReplicaGroup,
        on_start: Callable[[], object],
        before_batch: Callable[[StepMessage], None],
        on_end: Callable[[], None],
        on_empty: Callable[[], None],
    ) -> None:
        self._team, self._on_start, self._before_batch, self._on_end, self._on_empty = (
            team,
            on_start,
            before_batch,
            on_end,
            on_empty,
        )

    def __iter__(self) -> Iterator[Any]:
        self._on_start()
        has_batches = False

        def before_batch(message: StepMessage) -> None:
            nonlocal has_batches
            has_batches = True
            self._before_batch(message)

        synchronizes = yield from self._team.receive_batches(before_batch)
        if has_batches:
            self._on_end()
        else:
            self._on_empty()
        if synchronizes:
            self._team.synchronize_copies()

    def __getattr__(self, name: str) -> Any:
        raise UsageError(
            f"the loader's {name} is known only in the first process of an agent: use it where agent.team.leads is True"
        )


def _to_json(value: Any, tensors: list[Tensor]) -> Any:
    """Return the value in a form for JSON, and append its tensors to the list.

    Raises:
        UsageError: it contains something else than tensors, numbers, texts and containers.
    """
    match value:
        case Tensor():
            tensors.append(value)
            return {_TENSOR: [list(value.shape), str(value.dtype).removeprefix("torch.")]}
        case None | bool() | int() | float() | str():
            return value
        case list() | tuple():
            return {type(value).__name__: [_to_json(item, tensors) for item in value]}
        case dict():
            return {"dict": [[key, _to_json(item, tensors)] for key, item in value.items()]}
    raise UsageError(
        f"a batch with a {type(value).__name__} cannot be sent to the other processes of the agent: use tensors, "
        "numbers and texts, in lists, tuples and dicts"
    )


def _from_json(value: Any, receive_tensor: Callable[[list[int], str], Tensor]) -> Any:
    """Return the value that :func:`_to_json` has converted."""
    if not isinstance(value, dict):
        return value
    ((kind, content),) = value.items()
    if kind == _TENSOR:
        return receive_tensor(*content)
    if kind == "dict":
        return {key: _from_json(item, receive_tensor) for key, item in content}
    items = [_from_json(item, receive_tensor) for item in content]
    return tuple(items) if kind == "tuple" else items
