"""Stretto as a contender: agents push through real communicators, to dedicated servers or to the agents themselves."""

from __future__ import annotations

import os
import secrets
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final, NoReturn

import msgspec
import torch
from torch import Tensor, nn

from stretto.agent.connect import connect
from stretto.communicator import Communicator
from stretto.communicator.fork import fork
from stretto.core import ParameterInfo
from stretto.core.linux import end_with_parent
from stretto.core.round import BucketLayout
from stretto.experiments.benchmarks.processes import BenchmarkGroup, join_communicator
from stretto.experiments.benchmarks.push_pull.base import Ready
from stretto.launch.environment import ProcessIdentity
from stretto.membership import Coordinator
from stretto.parameter_server import OptimizerSpec, ServedBucket
from stretto.parameter_server.placement import ModelSpec
from stretto.parameter_server.server_process import run_server

STRATEGY: Final = "asp(replicas=1)"
"""Each of n agents contributes one n-th of a step. With a learning rate of n, a push of ones changes a value by -1."""

_ADDRESS_BYTES: Final = 64


class Pushes:
    """Pushes gradients of one tensor to the servers, which apply SGD with the learning rate ``lr``.

    The values begin at zero. All agents create this object, call :meth:`load`, and wait for each other before the first
    push.
    """

    def __init__(self, communicator: Communicator, nbytes: int, strategy: str, lr: float) -> None:
        self.communicator = communicator
        self.gradient, self.values = (communicator.allocate(nbytes).view(torch.float32) for _ in range(2))
        self._about = communicator.allocate(64)
        optimizer = torch.optim.SGD([nn.Parameter(self.values)], lr=lr)
        rule, numel = OptimizerSpec.from_optimizer(optimizer), self.values.numel()
        spec = ModelSpec(strategy, (ServedBucket("float32", ((numel, 0),)),), rule)
        layout = BucketLayout(numel, (ParameterInfo("x", (numel,)),), "float32")
        communicator.start_serving(msgspec.msgpack.encode(spec), [layout], [self.values])
        self._hyper = rule.read_hyperparameters(optimizer)
        self.gradient.fill_(1.0)

    def load(self) -> None:
        """Sends the values of the first agent to the servers."""
        self.communicator.ask_servers("load", self._about)()

    def call(self) -> None:
        """Pushes the gradient, and pulls the values that contain it."""
        self.communicator.push([1.0], -1, self._hyper, [(self.gradient,)])()


def serve_all(servers: int, agents: int, ready: Ready) -> None:
    """Runs dedicated servers, each in a process as with ``stretto server``, and their coordinator."""
    secret = secrets.token_hex(16)
    read_address, write_address = os.pipe()
    identity = partial(ProcessIdentity, size=agents, servers=servers, is_server=True, interface="lo")

    def run_other(rank: int) -> NoReturn:
        try:
            end_with_parent()
            os.close(write_address)
            run_server(
                connect(identity(rank=rank), "tcp", os.read(read_address, _ADDRESS_BYTES).decode().strip(), secret)
            )
        finally:
            os._exit(0)

    for rank in range(1, servers):  # fork before the coordinator starts its thread
        fork(partial(run_other, rank))
    os.close(read_address)
    with Coordinator(agents, secret, "127.0.0.1", num_servers=servers) as coordinator:
        os.write(write_address, coordinator.address.encode().ljust(_ADDRESS_BYTES) * (servers - 1))
        os.close(write_address)
        ready(f"{coordinator.address} {secret}")
        run_server(connect(identity(rank=0), "tcp", coordinator.address, secret))


class StrettoContender:
    """One agent.

    It forks a communicator for each size when it is created, because other contenders start threads later.

    Args:
        at: address of the servers for each size, from :func:`serve_all`. Without it the agents hold the values
            themselves, each a part of them.
    """

    def __init__(
        self, group: BenchmarkGroup, link: str, sizes: Sequence[int], at: Mapping[int, str] | None = None
    ) -> None:
        self._group = group
        identity = ProcessIdentity(rank=group.rank, size=group.size, interface="lo")
        self._communicators = {
            nbytes: group.communicator(run_name(link, nbytes), link)
            if at is None
            else join_communicator(identity, link, *at[nbytes].split())
            for nbytes in sizes
        }
        self._pushes: Pushes | None = None

    def allocate(self, nbytes: int) -> tuple[Tensor, Tensor]:
        self.close()
        self._pushes = Pushes(self._communicators[nbytes], nbytes, STRATEGY, lr=float(self._group.size))
        self._pushes.load()
        self._group.barrier()
        return self._pushes.gradient, self._pushes.values

    def push_pull(self, gradient: Tensor, values: Tensor) -> None:
        assert self._pushes is not None
        self._pushes.call()

    def close(self) -> None:
        if self._pushes is not None:
            self._pushes.communicator.close()
            self._pushes = None


def run_name(link: str, nbytes: int) -> str:
    """Returns the name of the run in which agents push tensors of this size."""
    return f"{link} {nbytes}"
