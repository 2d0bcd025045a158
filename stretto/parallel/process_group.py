"""The processes of one agent: their mesh, and what they do together."""

from __future__ import annotations

import atexit
import math
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Final, cast
from zlib import crc32

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from stretto.core import Strategy
from stretto.core.devices import CPU
from stretto.core.torch_internals import set_group_timeout
from stretto.errors import TurnedAway, UnknownName, UsageError
from stretto.parallel.attendance import Attendance
from stretto.parallel.batches import Undivided, check_stacked, count_samples, receive_value, send_value
from stretto.parallel.clipping import patch_clip_grad_norm
from stretto.parallel.copies import ReplicatedParameters, results_may_differ
from stretto.parallel.loss_scaling import patch_grad_scaler
from stretto.parallel.shares import BatchShare
from stretto.strategies.server_options import ServerOptions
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


class ReplicaGroup:
    """The processes of one agent, as seen by one of them.

    Attributes:
        layout: how the model is split.
        rank: the number of this process in its agent.
        device: where this process has its part of the model.
        mesh: the ``DeviceMesh`` of all processes of the agent, with a dimension for each kind of parallelism.
        share: with ``sharded``: this process's part of each batch.
        is_new_run: returns whether the agent has its state neither from a checkpoint nor from other agents.
    """

    current: ClassVar[ReplicaGroup | None] = None
    """The group that ``torch.distributed`` of this process contains."""

    def __init__(self, layout: ParallelLayout, rank: int, store: Any) -> None:
        self.layout, self.rank = layout, rank
        _init_process_group(store, rank, layout.size)
        ReplicaGroup.current, self._attendance = self, Attendance(store, rank, layout.size)
        atexit.register(self.close)
        self._copies_may_differ = False
        self.device = CPU
        self._use_mesh(_make_mesh(layout))
        self._models: list[nn.Module] = []
        self.is_new_run: Callable[[], bool] = lambda: True
        ranks = {kind: self.rank_and_size(kind)[0] for kind in ("sharded", "tensor")}
        patch_clip_grad_norm(ranks, self._models, self.meet)
        patch_grad_scaler(self._models, self.meet)

    def _use_mesh(self, mesh: DeviceMesh) -> None:
        self.mesh = mesh
        self._copies = ReplicatedParameters(mesh) if self.has("tensor") else None
        self.share = BatchShare(mesh["sharded"]) if self.has("sharded") else None

    def use_device(self, device: torch.device, machine: int) -> None:
        """Split models over the devices of the processes. All call it together, before they split a model.

        Args:
            machine: a number that is equal for the processes of one machine.

        Raises:
            UsageError: the layout has a pipeline, or a process has no GPU of its own.
        """
        places = [tuple(row) for row in self.gather([machine, _identify(device)])]
        if all(gpu < 0 for _, gpu in places):
            return
        if self.has("pipeline"):
            raise UsageError(f"replica={str(self.layout)!r}: a pipeline trains on the CPU only: leave gpus=True out")
        if len(set(places)) < len(places) or any(gpu < 0 for _, gpu in places):
            raise UsageError(
                f"replica={str(self.layout)!r} with gpus=True needs a GPU for each of the {self.layout.size} processes "
                f"of an agent, and they have {len({place for place in places if place[1] >= 0})}: use fewer processes"
            )
        self.device = device
        self._use_mesh(_make_device_mesh(self.layout, device))

    def seed_device(self) -> None:
        """Seed the GPU from the CPU's generator. So the GPUs of processes draw alike where their CPUs do."""
        if self.device != CPU:
            torch.get_device_module(self.device).manual_seed(int(torch.randint(2**62, (), device=CPU)))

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

    @property
    def first_of_stages(self) -> range:
        """The first rank of each stage of the pipeline; only 0 without one."""
        return range(0, self.layout.size, self.layout.size // self.rank_and_size("pipeline")[1])

    def meet(self, call: str) -> None:
        """Wait until all processes make this call.

        Raises:
            UsageError: some of them do not make it.
        """
        self._attendance.meet(call)

    def from_first[T](self, compute: Callable[[], T]) -> T:
        """Call a function in the first process, and return its result in all: tensors and plain values."""
        if not self.leads:
            return cast(T, receive_value())
        send_value(value := compute())
        return value

    def broadcast_text(self, text: str) -> str:
        """Return the text of the first process."""
        return self.from_first(lambda: text)

    def gather(self, numbers: Sequence[int]) -> list[list[int]]:
        """Return the numbers of each process. All pass equally many."""
        rows = torch.zeros(self.layout.size, len(numbers), dtype=torch.int64, device="cpu")
        rows[self.rank] = torch.tensor(numbers, device="cpu")
        dist.all_reduce(rows)
        return rows.tolist()

    @torch.no_grad()
    def equalize(self, tensors: Sequence[Tensor]) -> None:
        """Give each copy of these tensors, or of their parts, the values of the first process that has it."""
        for x in tensors:
            local, divided = x, set[str]()
            if isinstance(x, DTensor):
                names = x.device_mesh.mesh_dim_names or ()
                local, divided = (
                    x.to_local(),
                    {n for n, p in zip(names, x.placements, strict=True) if not p.is_replicate()},
                )
            for kind in (kind for kind in KINDS if self.has(kind) and kind not in divided and local.numel()):
                received = local.contiguous()
                dist.broadcast(received.view(-1).view(torch.uint8), group=self.mesh[kind].get_group(), group_src=0)
                local.copy_(received)

    @contextmanager
    def own_random_numbers(self) -> Iterator[None]:
        """Let each process draw other numbers from PyTorch's generator inside the context."""
        seed = int(torch.randint(2**62, ()))
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(seed + self.rank)
            yield

    def mean(self, value: float, by_share: bool = True) -> float:
        """Average a number over the processes that have different parts of the batch. See :meth:`BatchShare.mean`."""
        if self.share is None:
            return value
        self.meet("agent.mean()")
        return float(self.share.mean(torch.tensor(value, dtype=torch.float64), by_share=by_share))

    def weigh_tokens(self, count: float) -> float:
        """Weight this process's part of the batch by its tokens, and return the tokens of the whole batch."""
        return count if self.share is None else self.share.weigh_tokens(count)

    def close(self) -> None:
        """Leave the process group when all processes are done; at once if the script has failed."""
        if not dist.is_initialized():
            return
        if getattr(sys, "last_value", None) is None:
            with suppress(RuntimeError):  # (another process may have died)
                dist.barrier()
        self._attendance.close()
        ReplicaGroup.current = None
        dist.destroy_process_group()

    def weight_gradients(self, models: Sequence[nn.Module]) -> None:
        """Weight the gradients of these models by the part that this process has of each batch."""
        self._models += models
        if self.share is not None:
            for model in models:
                self.share.weight_gradients(model)

    def adapt_optimizers(self, optimizers: Sequence[Optimizer]) -> None:
        """On a GPU, optimizers update all parameters in one call by default. That fails if only some are divided."""
        for optimizer in optimizers if self.device != CPU else ():
            optimizer.register_step_pre_hook(_update_mixed_groups_singly)  # (a checkpoint replaces the groups)

    def begins_to_train(self, model: nn.Module) -> bool:
        """Whether this model is prepared, in a run that has not been resumed."""
        return self.is_new_run() and any(model in prepared.modules() for prepared in self._models)

    def track_copies(self, models: Sequence[nn.Module], *, differ: bool) -> None:
        """Keep parameters equal of which several processes have a copy.

        They stay equal by themselves if all processes exchange them in the same way.

        Args:
            differ: whether the processes may get different results for the same parameter.
        """
        if self._copies is not None:
            self._copies.add(models)
        self._copies_may_differ |= differ

    def copies_may_differ(self, strategy: str) -> bool:
        """Whether an exchange with this strategy may make copies of a parameter differ."""
        return self._copies_may_differ or (bool(strategy) and results_may_differ(strategy))

    def random_streams(self, *, divided: bool) -> tuple[int, int]:
        """Return numbers for the generators of PyTorch and NumPy. Processes with the same number draw the same.

        Stages of a pipeline have other layers, and with ``divided`` the processes of ``sharded`` have other samples.
        """
        (stage, _), (part, parts) = self.rank_and_size("pipeline"), self.rank_and_size("sharded")
        return stage * parts + part * divided, part * divided

    def synchronize_copies(self) -> None:
        """Make parameters equal of which several processes have a copy."""
        if self._copies is not None:
            self._copies.synchronize()

    @property
    def divides_batches(self) -> bool:
        """Whether ``sharded`` divides a batch now. In an evaluation it does not, so that the results are complete."""
        trains = not self._models or any(module.training for model in self._models for module in model.modules())
        return self.share is not None and trains and torch.is_grad_enabled()

    def take_part(self, batch: Any, samples: int | None = None) -> Any:
        """Return this process's part of a batch, which the loader has made of ``samples`` samples."""
        if isinstance(batch, Undivided):
            return batch.batch
        if self.share is None or not self.divides_batches:
            self.end_loop()
            return batch
        check_stacked(batch, samples)
        size = self.rank_and_size("sharded")[1]
        if self.has("pipeline") and (samples := count_samples(batch)) % size:
            raise UsageError(
                f"a batch of {samples} cannot be split over {size} processes (sharded=N): with a pipeline use a batch "
                "size that is a multiple of N"
            )
        return self.share.take_part(batch)

    def end_loop(self) -> None:
        """No divided batch is being trained, unless this is an evaluation in the middle of a step."""
        if self.share is not None and torch.is_grad_enabled():
            self.share.reset()


def _init_process_group(store: Any, rank: int, size: int) -> None:
    """PyTorch adds a hook that puts the rank before a traceback. It would drop the message of ``TurnedAway``."""
    plain = sys.excepthook
    dist.init_process_group("gloo", store=store, rank=rank, world_size=size, timeout=GLOO_TIMEOUT)
    with_rank = sys.excepthook
    sys.excepthook = lambda kind, *error: (plain if issubclass(kind, TurnedAway) else with_rank)(kind, *error)


def _make_mesh(layout: ParallelLayout) -> DeviceMesh:
    """The mesh never uses the default group, so that a collective of the model cannot receive a batch instead."""
    names, sizes = zip(*layout.sizes, strict=True)
    if len(names) == 1:
        mesh = DeviceMesh.from_group(cast("dist.ProcessGroup", dist.new_group()), "cpu", mesh_dim_names=names)
    else:
        mesh = init_device_mesh("cpu", sizes, mesh_dim_names=names)
    for group in mesh.get_all_groups():  # (new groups do not take over the timeout)
        set_group_timeout(group, GLOO_TIMEOUT)
    return mesh


def _update_mixed_groups_singly(optimizer: Optimizer, *_: object) -> None:
    for group in optimizer.param_groups:
        if group.get("foreach", False) is None and len({isinstance(p, DTensor) for p in group["params"]}) > 1:
            group["foreach"] = False


def _identify(device: torch.device) -> int:
    """Return a number for a GPU, and -1 for the CPU. A launcher may show each process its own GPU as the first one."""
    if device == CPU:
        return -1
    get_properties = getattr(torch.get_device_module(device), "get_device_properties", lambda _: None)
    return crc32(str(getattr(get_properties(device), "uuid", device.index)).encode())


def _make_device_mesh(layout: ParallelLayout, device: torch.device) -> DeviceMesh:
    """The groups use the backend of the device, such as NCCL, and Gloo for numbers in CPU memory."""
    names, sizes = zip(*layout.sizes, strict=True)
    ranks = torch.arange(layout.size, device=CPU).view(sizes)
    backend = f"cpu:gloo,{device.type}:{dist.get_default_backend_for_device(device)}"
    groups = [
        dist.new_subgroups_by_enumeration(ranks.movedim(i, -1).reshape(-1, size).tolist(), GLOO_TIMEOUT, backend)[0]
        for i, size in enumerate(sizes)
    ]
    return DeviceMesh.from_group(cast("list[dist.ProcessGroup]", groups), device.type, ranks, mesh_dim_names=names)


def device_of(team: ReplicaGroup | None) -> torch.device:
    """Return where this process loads its part of a model."""
    return CPU if team is None else team.device


def meet(call: str) -> ReplicaGroup | None:
    """Wait until all processes of this agent make this call, and return them. None if the agent is one process.

    Raises:
        UsageError: some of them do not make it.
    """
    team = ReplicaGroup.current
    if team is not None:
        team.meet(call)
    return team
