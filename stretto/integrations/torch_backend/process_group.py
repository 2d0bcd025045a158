"""The process group of the backend ``stretto``.

Its methods are those of ``torch.distributed.ProcessGroup``, where they are documented. Tensors may be on any device and
have any memory layout: elements are matched by their indices. They must be dense except for sums. All members call the
same collectives in the same order. Each result is computed in the order of ranks, so all members get exactly the same
bits.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from functools import partial
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future

from stretto.collectives import AllReduce, ReduceOp, broadcast, gather_scatter
from stretto.collectives.allreduce import add
from stretto.collectives.topologies.auto import Auto
from stretto.core import Link
from stretto.core.link import ANY
from stretto.errors import PeerLost
from stretto.integrations.torch_backend import devices, monitored_barrier
from stretto.integrations.torch_backend.arguments import (
    InvalidArgument,
    check_equal,
    check_one_for_each_rank,
    check_root,
    check_root_tensor,
    check_single,
    check_tensors,
)
from stretto.integrations.torch_backend.buffers import (
    Buffers,
    as_bytes,
    equal_parts,
    flatten,
    readable,
    with_own_storage,
)
from stretto.integrations.torch_backend.calls import operation
from stretto.integrations.torch_backend.reductions import make_reduce_op
from stretto.integrations.torch_backend.rendezvous import Store
from stretto.integrations.torch_backend.runtime import GroupRuntime, own_key_prefix
from stretto.integrations.torch_backend.schedule import LinkCoroutine
from stretto.integrations.torch_backend.shared_memory import DTYPES, SharedMemorySum
from stretto.integrations.torch_backend.work import PendingWork

type Options = Any
type Work = Any
DEFAULT_TIMEOUT: Final = timedelta(minutes=30)
_c10d: Any = dist.distributed_c10d
_ALLREDUCE: Final = AllReduce(Auto())
_ProcessGroup: Any = dist.ProcessGroup
"""(Typed as Any, because its methods have several signatures.)"""


class StrettoProcessGroup(_ProcessGroup):  # type: ignore[misc]
    """One member of a process group.

    Args:
        store: a ``torch.distributed.Store`` through which the members find each other.
        timeout: what takes longer fails.
    """

    supports_splitting = supports_coalescing = supports_shrinking = supports_time_estimate = False

    def __init__(self, store: Store, rank: int, size: int, timeout: timedelta = DEFAULT_TIMEOUT) -> None:
        super().__init__(rank, size)
        self._name = self._description = ""
        self.store = store = own_key_prefix(store, rank, size)
        self.runtime = GroupRuntime(store, rank, size, timeout)
        self._shared = SharedMemorySum(store, rank, self.runtime) if self.runtime.one_machine and size > 1 else None
        self._others: Any = None

    # What PyTorch asks a group or its backend

    def getBackendName(self) -> str:
        return "stretto"

    name = _get_backend_name = getBackendName

    @property
    def group_name(self) -> str:
        return self._name

    def _set_group_name(self, name: str) -> None:
        self._name = name

    @property
    def group_desc(self) -> str:
        return self._description

    def _set_group_desc(self, text: str) -> None:
        self._description = text

    def get_group_store(self) -> Store:
        return self.store

    @property
    def _device_types(self) -> list[torch.device]:
        if not devices.is_created(self):  # Otherwise PyTorch attaches its flight recorder, which needs a group in C++.
            return []
        return [torch.device(name) for name in ("cpu", *(devices.other_backends(self) or ["cuda"]))]

    def group_for(self, device: torch.device) -> Any:
        """Return the process group for tensors on a device: this one, or that of another backend."""
        if self._others is None:
            backends = devices.other_backends(self)
            if device.type not in backends:
                return self
            self._others = devices.create_group(self, backends)
        return self._others

    def _get_backend(self, device: torch.device) -> Any:
        group = self if device.type == "cpu" else self.group_for(device)
        return self if group is self else group._get_backend(device)

    @property
    def timeout(self) -> timedelta:
        return timedelta(seconds=self.runtime.timeout)

    def set_timeout(self, timeout: timedelta) -> None:
        """Change the timeout of collectives that are started later."""
        self.runtime.timeout = timeout.total_seconds()

    _set_default_timeout = set_timeout

    def _set_sequence_number_for_group(self) -> None:
        """Do nothing: members count from the beginning."""

    def _get_sequence_number_for_group(self) -> int:
        return self.runtime.num_collectives + (self._shared.num_sums if self._shared is not None else 0)

    def split_group(
        self,
        new_ranks: Sequence[int],
        timeout: timedelta | None = None,
        opts: Options = None,
        group_name: str | None = None,
        group_desc: str | None = None,
        device_types: Any = None,
    ) -> StrettoProcessGroup | None:
        """Return a group of some members, which all of them must create; None for the others."""
        if self.rank() not in new_ranks:
            return None
        name = group_name or f"{self._name}:split:{','.join(map(str, new_ranks))}"
        store = dist.PrefixStore(f"{name}/", self.store)  # type: ignore[attr-defined]
        group = StrettoProcessGroup(store, list(new_ranks).index(self.rank()), len(new_ranks), timeout or self.timeout)
        group._set_group_name(name)
        group._set_group_desc(group_desc or f"{self._description}:split")
        return group

    def shutdown(self) -> None:
        """Leave the group. The other members continue as long as they do not need this one."""
        if self._others is not None:
            self._others.shutdown()
        if self._shared is not None:
            self._shared.close()
        self.runtime.close()

    def abort(self) -> None:
        """Leave the group, and end what is in progress with an error."""
        self.runtime.fail(PeerLost(f"rank {self.rank()} has aborted the process group"))
        self.shutdown()

    # Reductions

    @operation(dist.AllreduceOptions, fields=("op",))
    def allreduce(self, tensors: Sequence[Tensor], opts: Options) -> Work:
        """Reduce the tensors of all members to one. (Members usually pass one each.)"""
        check_tensors(tensors)
        buffers, op = Buffers(), make_reduce_op(opts.reduceOp, tensors[0], self.size())
        x = buffers.add(tensors[0]) if len(tensors) == 1 else buffers.share(tensors)
        for other in tensors[1:]:
            op.combine(x, other if other.is_sparse else readable(other))
        return PendingWork([self._reduce(x, op, opts, buffers)], tensors, buffers)

    @operation(dist.AllreduceCoalescedOptions, fields=("op",))
    def allreduce_coalesced(self, tensors: Sequence[Tensor], opts: Options) -> Work:
        """Reduce each tensor with the corresponding ones of the other members."""
        check_tensors(tensors[:1])
        buffers, done = Buffers(), []
        for dtype in dict.fromkeys(x.dtype for x in tensors):
            x = buffers.join([x for x in tensors if x.dtype == dtype])
            done.append(self._reduce(x, make_reduce_op(opts.reduceOp, x, self.size()), opts, buffers))
        return PendingWork(done, tensors, buffers)

    def _reduce(self, x: Tensor, op: ReduceOp, opts: Options, buffers: Buffers) -> Future[Any]:
        """Start the reduction of a contiguous tensor, in place."""
        if x.is_sparse and op.combine is add:
            return self._run(lambda link: gather_scatter.sum_sparse(link, x, op.scale), opts, buffers)
        # As with Gloo, autograd does not notice that the memory changes: FSDP needs that.
        flat, blocking = with_own_storage(flatten(x)), not opts.asyncOp
        if self._shared is not None and op.is_sum and flat.dtype in DTYPES:
            return self._shared.sum(flat, op.scale, blocking=blocking, timeout=opts.timeout, devices=buffers.devices)
        return self._run(lambda link: _ALLREDUCE.reduce(link, flat, op), opts, buffers, blocking=blocking)

    @operation(dist.ReduceOptions, fields=("root", "op"))
    def reduce(self, tensors: Sequence[Tensor], opts: Options) -> Work:
        check_root(opts.rootRank, self.size())
        check_root_tensor(opts.rootTensor, tensors)
        check_single(tensors, "tensor list")
        buffers, op = Buffers(copies=True), make_reduce_op(opts.reduceOp, tensors[0], self.size())
        done = self._reduce(buffers.add(tensors[0]), op, opts, buffers)
        return PendingWork([done], tensors, buffers if opts.rootRank == self.rank() else None)

    @operation(dist.ReduceScatterOptions, fields=("op",), num_tensors=2)
    def reduce_scatter(self, outs: Sequence[Tensor], inputs: Sequence[Sequence[Tensor]], opts: Options) -> Work:
        buffers = Buffers()
        done = []
        for out, parts in zip(outs, inputs, strict=True):
            check_one_for_each_rank(parts, self.size(), out, "input")
            done.append(self._reduce_parts(out, [flatten(readable(x)) for x in parts], opts, buffers))
        return PendingWork(done, outs, buffers)

    @operation(dist.ReduceScatterOptions, fields=("op",), num_tensors=2)
    def reduce_scatter_single_coalesced(self, outs: Sequence[Tensor], inputs: Sequence[Tensor], opts: Options) -> Work:
        buffers = Buffers()
        done = [
            self._reduce_parts(out, equal_parts(readable(x), self.size()), opts, buffers)
            for out, x in zip(outs, inputs, strict=True)
        ]
        return PendingWork(done, outs, buffers)

    def reduce_scatter_single(self, out: Tensor, inputs: Tensor, *options: Any, **named: Any) -> Work:
        return self.reduce_scatter_single_coalesced([out], [inputs], *options, **named)

    def _reduce_parts(self, out: Tensor, parts: Sequence[Tensor], opts: Options, buffers: Buffers) -> Future[Any]:
        """Start the reduction of ``parts``, one flat tensor for each rank, of which this member gets its own."""
        x = buffers.add(out)
        op, flat = make_reduce_op(opts.reduceOp, x, self.size()), with_own_storage(flatten(x))
        check_equal(parts, flat)
        inputs = [with_own_storage(part) for part in parts]
        return self._run(lambda link: gather_scatter.reduce_parts(link, inputs, flat, op), opts, buffers)

    # Copies

    @operation(dist.BroadcastOptions, fields=("root",))
    def broadcast(self, tensors: Sequence[Tensor], opts: Options) -> Work:
        """Copy the root's tensor to the tensors of all members. (Members usually pass one each.)"""
        check_root(opts.rootRank, self.size())
        check_root_tensor(opts.rootTensor, tensors)
        check_tensors(tensors)
        buffers = Buffers()
        x = buffers.add(tensors[0]) if len(tensors) == 1 else buffers.share(tensors, opts.rootTensor)
        done = self._run(partial(broadcast, x=as_bytes(x), root=opts.rootRank), opts, buffers)
        return PendingWork([done], tensors, buffers)

    @operation(_c10d.AllgatherOptions, num_tensors=2)
    def allgather(self, outs: Sequence[Sequence[Tensor]], inputs: Sequence[Tensor], opts: Options) -> Work:
        """Gather the tensors of all members in each list of ``outs``. (Members usually pass one each.)"""
        check_tensors(inputs, "input tensor list")
        buffers, count = Buffers(), len(inputs)
        if len(outs) != count:
            raise InvalidArgument("this collective requires input/output tensor lists to have the same length")
        for found in outs:
            check_one_for_each_rank(found, self.size() * count, inputs[0], "output")
        done = [self._gather_all(found[i::count], x, opts, buffers) for found in outs for i, x in enumerate(inputs)]
        return PendingWork(done, outs[0] if count == 1 else outs, buffers)

    @operation(_c10d.AllgatherOptions, num_tensors=2)
    def all_gather_single_coalesced(self, outs: Sequence[Tensor], inputs: Sequence[Tensor], opts: Options) -> Work:
        buffers = Buffers()
        parts = [equal_parts(buffers.add(out), self.size()) for out in outs]
        done = [self._gather_all(o, flatten(readable(x)), opts, buffers) for o, x in zip(parts, inputs, strict=True)]
        return PendingWork(done, outs, buffers)

    def all_gather_single(self, out: Tensor, inputs: Tensor, *options: Any, **named: Any) -> Work:
        return self.all_gather_single_coalesced([out], [inputs], *options, **named)

    @operation(_c10d.AllgatherOptions, num_tensors=2)
    def allgather_coalesced(self, outs: Sequence[Sequence[Tensor]], inputs: Sequence[Tensor], opts: Options) -> Work:
        if len(outs) != self.size():
            raise InvalidArgument(
                f"output lists should be equal to world size {self.size()}, but there are {len(outs)}"
            )
        buffers = Buffers()
        done = [self._gather_all([found[i] for found in outs], x, opts, buffers) for i, x in enumerate(inputs)]
        return PendingWork(done, outs, buffers)

    def _gather_all(self, outs: Sequence[Tensor], x: Tensor, opts: Options, buffers: Buffers) -> Future[Any]:
        """Start to gather one tensor of each member."""
        check_equal(outs, x)
        return self._exchange([readable(x)] * self.size(), [buffers.add(out) for out in outs], opts, buffers)

    @operation(dist.GatherOptions, fields=("root",), num_tensors=2)
    def gather(self, outs: Sequence[Sequence[Tensor]], inputs: Sequence[Tensor], opts: Options) -> Work:
        check_root(opts.rootRank, self.size())
        check_single(inputs, "input tensor list")
        buffers, x, received = Buffers(), as_bytes(readable(inputs[0])), []
        if self.rank() == opts.rootRank:
            check_single(outs, "output list")
            check_one_for_each_rank(outs[0], self.size(), inputs[0], "output")
            received = [as_bytes(buffers.add(out)) for out in outs[0]]
        elif outs:
            raise InvalidArgument("gather requires empty output on non-root")
        done = self._run(lambda link: gather_scatter.gather(link, x, received, opts.rootRank), opts, buffers)
        return PendingWork([done], outs[0] if outs else [], buffers)

    @operation(dist.ScatterOptions, fields=("root",), num_tensors=2)
    def scatter(self, outs: Sequence[Tensor], inputs: Sequence[Sequence[Tensor]], opts: Options) -> Work:
        check_root(opts.rootRank, self.size())
        check_single(outs, "output tensor list")
        buffers, sent = Buffers(), []
        if self.rank() == opts.rootRank:
            check_single(inputs, "input list")
            check_one_for_each_rank(inputs[0], self.size(), outs[0], "input")
            sent = [as_bytes(readable(x)) for x in inputs[0]]
        elif inputs:
            raise InvalidArgument("scatter requires empty input on non-root")
        out = as_bytes(buffers.add(outs[0]))
        done = self._run(lambda link: gather_scatter.scatter(link, sent, out, opts.rootRank), opts, buffers)
        return PendingWork([done], outs, buffers)

    @operation(dist.AllToAllOptions, num_tensors=2)
    def alltoall(self, outs: Sequence[Tensor], inputs: Sequence[Tensor], opts: Options) -> Work:
        buffers = Buffers()
        done = self._exchange([readable(x) for x in inputs], [buffers.add(out) for out in outs], opts, buffers)
        return PendingWork([done], outs, buffers)

    @operation()
    def all_to_all_single(
        self, out: Tensor, inputs: Tensor, out_sizes: Sequence[int], input_sizes: Sequence[int], opts: Options = None
    ) -> Work:
        buffers = Buffers()
        received, sent = self._split_rows(buffers.add(out), out_sizes), self._split_rows(readable(inputs), input_sizes)
        return PendingWork([self._exchange(sent, received, opts, buffers)], [out], buffers)

    def _split_rows(self, x: Tensor, sizes: Sequence[int]) -> Sequence[Tensor]:
        """Return the part for each rank; equal parts if there are no ``sizes``."""
        return x.split(list(sizes)) if sizes else equal_parts(x, self.size())

    def _exchange(
        self, inputs: Sequence[Tensor], outs: Sequence[Tensor], opts: Options, buffers: Buffers
    ) -> Future[Any]:
        """Send a contiguous tensor to each member, and receive one from each."""
        if len(inputs) != self.size() or len(outs) != self.size():
            raise InvalidArgument(f"there must be {self.size()} tensors to send and to receive, one for each rank")
        check_equal([inputs[self.rank()]], outs[self.rank()])
        sent, received = [as_bytes(x) for x in inputs], [as_bytes(x) for x in outs]
        return self._run(lambda link: gather_scatter.all_to_all(link, sent, received), opts, buffers)

    def _run(self, coroutine: LinkCoroutine, opts: Options, buffers: Buffers, *, blocking: bool = False) -> Future[Any]:
        timeout = None if opts is None else opts.timeout
        return self.runtime.run_collective(coroutine, blocking=blocking, timeout=timeout, devices=buffers.devices)

    @operation(dist.BarrierOptions, num_tensors=0)
    def barrier(self, opts: Options) -> Work:
        return PendingWork([self._reduce(torch.zeros(1), ReduceOp(), opts, Buffers())], [])

    def monitored_barrier(self, timeout: timedelta | None = None, wait_all_ranks: bool = False) -> None:
        monitored_barrier.run(self, self.timeout if timeout is None else timeout, wait_all_ranks)

    # Point to point

    @operation()
    def send(self, tensors: Sequence[Tensor], dst: int, tag: int) -> Work:
        flats = [as_bytes(readable(x)) for x in tensors]

        async def send_all(link: Link) -> None:
            for x in flats:
                link.send(dst, (x,), tag)
            await link.flush()
            error = self.runtime.mesh.peer_error(dst)
            if error is not None:
                raise error

        return PendingWork([self.runtime.run_point_to_point(send_all)], tensors)

    @operation()
    def recv(self, tensors: Sequence[Tensor], src: int, tag: int) -> Work:
        buffers = Buffers()
        flats = [as_bytes(buffers.add(x)) for x in tensors]

        async def receive_all(link: Link) -> int:
            arrivals = [await arrival for arrival in [link.recv(src, tag, x) for x in flats]]
            return arrivals[-1].src

        return PendingWork([self.runtime.run_point_to_point(receive_all, buffers.devices)], tensors, buffers)

    @operation()
    def recv_anysource(self, tensors: Sequence[Tensor], tag: int) -> Work:
        return self.recv(tensors, ANY, tag)

    # Names of these methods before PyTorch 2.13
    _allgather_base = all_gather_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced
    _reduce_scatter_base = reduce_scatter_single
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced
    alltoall_base = all_to_all_single
