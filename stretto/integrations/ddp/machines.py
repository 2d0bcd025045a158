"""Which ranks form a machine, how the machines find each other, and what the ranks of a machine share."""

from __future__ import annotations

import hmac
import json
import os
import socket
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from datetime import timedelta
from typing import Any, Final

import torch
import torch.distributed as dist
from cryptography.fernet import Fernet
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from torch import Tensor

from stretto.checkpoint import packing
from stretto.errors import Disagreement
from stretto.integrations.ddp import broadcasts
from stretto.integrations.ddp.commands import Receiver, Sender
from stretto.launch.environment import read_given_secret
from stretto.launch.torchrun import NPROC_PER_AGENT, SLICES
from stretto.membership.coordinator_process import CoordinatorHandle, start_coordinator
from stretto.transport import addresses
from stretto.transport.cipher import make_cipher
from stretto.transport.secret import new_secret
from stretto.transport.sockets import listen_tcp

_MESSAGE_BYTES: Final = 2048


def has_slices() -> bool:
    """Return whether the command has asked that each rank exchanges a slice of the model."""
    return bool(os.environ.get(SLICES))


def find_machines(strategy: str, device: torch.device) -> list[list[int]]:
    """Return the ranks of each machine. A node of torchrun counts as a machine. All ranks call this.

    Raises:
        Disagreement: the ranks were given different strategies, options or secrets.
    """
    node = os.environ.get("GROUP_RANK") or addresses.machine_id()
    per_agent = int(os.environ.get(NPROC_PER_AGENT) or 0)
    machines: dict[tuple[str, int], list[int]] = {}
    seen = Counter[str]()  # (LOCAL_RANK is no help: --virtual-local-rank makes it 0 on all ranks)
    own = [node, per_agent, strategy[: _MESSAGE_BYTES // 2], bool(read_given_secret(os.environ)), has_slices()]
    for rank, (its_node, its_per_agent, *settings) in enumerate(_gather(own, device)):
        if settings[0] != own[2]:
            raise Disagreement(
                f"rank {rank} has the strategy {settings[0]}, and rank {dist.get_rank()} has {strategy}: give all "
                "machines the same one"
            )
        for name, its, mine in zip(("STRETTO_SECRET", "--slices"), settings[1:], own[3:], strict=True):
            if its != mine:
                raise Disagreement(f"only one of ranks {rank} and {dist.get_rank()} has {name}: give it to all")
        machines.setdefault((its_node, seen[its_node] // its_per_agent if its_per_agent else 0), []).append(rank)
        seen[its_node] += 1
    return list(machines.values())


def _gather(value: Any, device: torch.device) -> list[Any]:
    """Return the plain values of all ranks. They travel on the model's device, which the script's backend supports."""
    own = torch.frombuffer(bytearray(json.dumps(value).encode().ljust(_MESSAGE_BYTES)), dtype=torch.uint8).to(device)
    rows = [torch.empty_like(own) for _ in range(dist.get_world_size())]
    dist.all_gather(rows, own)
    return [json.loads(bytes(row.tolist())) for row in rows]


def _find_timeout(device: torch.device) -> timedelta:
    world: Any = dist.group.WORLD
    with suppress(AttributeError, RuntimeError):  # (a backend without options)
        timeout: timedelta = world._get_backend(device).options._timeout
        return timeout
    return timedelta(minutes=30)


class Machine:
    """The machine of this rank, connected to the other ones. All ranks create it together.

    Args:
        machines: the ranks of each machine.
        device: where the script's backend needs its tensors.

    Attributes:
        ranks: those of this machine.
        slices: into how many slices the model is divided. Each has a leader on each machine, and a run of its own.
        slice_index: the slice that this rank exchanges, if it is a leader; else 0.
        timeout: how long the script lets a rank wait for another one.
        group: their process group, with the script's backend.
        commands: the connection from rank 0 to the other ranks.
        agent_environment: the variables with which the leader joins the other leaders.
    """

    def __init__(self, machines: list[list[int]], device: torch.device) -> None:
        self.rank, self._device = dist.get_rank(), device
        index = next(i for i, ranks in enumerate(machines) if self.rank in ranks)
        self.ranks = machines[index]
        self.slices = len(self.ranks) if has_slices() else 1
        self.is_leader = self.rank in self.ranks[: self.slices]
        self.slice_index = self.ranks.index(self.rank) % self.slices
        self.share_of_ranks = len(self.ranks) * len(machines) / dist.get_world_size()
        self.timeout = _find_timeout(device)
        self.group: Any = dist.new_subgroups_by_enumeration(machines, self.timeout)[0]
        # Numbers travel by Gloo: reading them from a GPU would make each step wait for all its kernels.
        self._cpu_group: Any = self.group
        if device.type != "cpu":
            self._cpu_group = dist.new_subgroups_by_enumeration(machines, self.timeout, "gloo")[0]
        self.groups = self.group, self._cpu_group
        self._coordinators: list[CoordinatorHandle] = []
        self.commands: Sender | Receiver
        address, secret = self._connect(len(machines))
        inherited = ["STRETTO_LINK", "STRETTO_INTERFACE", "STRETTO_PORTS"]
        inherited += [] if self.slice_index else ["STRETTO_TRACE", "STRETTO_TRACE_ROUNDS"]
        self.agent_environment = {name: os.environ[name] for name in inherited if name in os.environ} | {
            "STRETTO_COORDINATOR": address,
            "STRETTO_SECRET": secret,
            "STRETTO_RANK": str(index),
            "STRETTO_SIZE": str(len(machines)),
            "STRETTO_LOCAL_RANK": "0",
            "STRETTO_MIN_AGENTS": "1",  # (a survivor must not wait for a majority: it has to end)
        }

    def _connect(self, num_machines: int) -> tuple[str, str]:
        """Connect all ranks to rank 0, which starts the coordinators. Return the address and secret for this slice.

        Each rank uses its own ``MASTER_ADDR``, because that of rank 0 may be ``localhost``.
        """
        nonce = self._share_nonce()
        with ExitStack() as stack:
            own = None
            if self.rank == 0:
                listener = stack.enter_context(listen_tcp())
                for _ in range(self.slices):
                    self._coordinators.append(start_coordinator(num_machines, _derive(nonce, "agents"), min_agents=1))
                host = os.environ.get("MASTER_ADDR") or socket.getfqdn()
                ports = [addresses.split(coordinator.address)[1] for coordinator in self._coordinators]
                own = [host, ports, listener.getsockname()[1]]
            host, ports, port = _gather(own, self._device)[0]
            host = os.environ.get("MASTER_ADDR") or host
            token = _derive(nonce, "commands").encode()
            if self.rank == 0:
                self.commands = Sender(listener, dist.get_world_size(), token)
            else:
                self.commands = Receiver(host, port, self.rank, token)
        return addresses.join(host, ports[self.slice_index]), _derive(nonce, "agents")

    def _share_nonce(self) -> str:
        """Return a random text of rank 0. Anyone may read the process group, so it travels encrypted for each rank."""
        key = X25519PrivateKey.generate()
        public_keys = self.gather(key.public_key().public_bytes_raw().hex())
        nonce = new_secret().encode()
        sealed = [_agree(key, other).encrypt(nonce).decode() for other in public_keys if self.rank == 0]
        sealed = self.broadcast_from_rank_0(sealed, lambda: None)
        return _agree(key, public_keys[0]).decrypt(sealed[self.rank]).decode()

    def share_flags(self, flags: Sequence[bool], on_progress: Callable[[], None]) -> list[bool]:
        """Return the flags that any leader has set. All ranks of the machine pass equally many.

        Args:
            on_progress: called for each :meth:`report_progress` of the leader.
        """
        if self.slices > 1:
            return self.in_any_slice(*flags)
        while not self._share([True])[0]:
            on_progress()
        return self._share(flags)

    def report_progress(self) -> None:
        """Tell the ranks that wait in :meth:`share_flags` that the leader still exchanges, before their timeout."""
        if self.slices == 1:  # (else each rank sees the progress of its own slice)
            self._share([False])

    def in_any_slice(self, *flags: bool) -> list[bool]:
        """Return the flags that any leader of this machine has set. Only the leaders call this."""
        if self.slices == 1:
            return list(flags)
        x = torch.tensor(flags, dtype=torch.uint8, device="cpu")
        dist.all_reduce(x, dist.ReduceOp.MAX, self._cpu_group)
        return [bool(flag) for flag in x.tolist()]

    def _share(self, flags: Sequence[bool]) -> list[bool]:
        if len(self.ranks) == 1:
            return list(flags)
        x = torch.tensor(flags, dtype=torch.uint8, device="cpu")
        dist.broadcast(x, self.ranks[0], self._cpu_group)
        return [bool(flag) for flag in x.tolist()]

    def share_tensors(self, tensors: Sequence[Tensor], slice_index: int = 0) -> None:
        """Give all ranks of the machine the values of the leader of this slice."""
        if len(self.ranks) > 1:
            broadcasts.broadcast(self.group, tensors, slice_index)

    def gather(self, value: Any) -> list[Any]:
        """Return a small plain value of each rank of all machines."""
        return _gather(value, self._device)

    def broadcast_from_rank_0(self, value: Any, on_progress: Callable[[], None]) -> Any:
        """Return the plain values and tensors of rank 0 in CPU memory, on the ranks of all machines."""
        packed = packing.pack_new(value if self.rank == 0 else None)
        size = _gather(len(packed), self._device)[0]
        packed = packed if self.rank == 0 else packed.new_empty(size)
        for piece in packed.split(broadcasts.PIECE_BYTES):
            dist.broadcast(on_device := piece.to(self._device), 0)
            piece.copy_(on_device)
            on_progress()
        return packing.unpack(packed)

    def close(self) -> None:
        """Close the connections, after the agent has left."""
        self.commands.close()
        for coordinator in self._coordinators:
            coordinator.release()


def _agree(own: X25519PrivateKey, public_key: str) -> Fernet:
    """Return the cipher that only this rank and the owner of that key have."""
    return make_cipher(own.exchange(X25519PublicKey.from_public_bytes(bytes.fromhex(public_key))).hex(), "ranks")


def _derive(nonce: str, purpose: str) -> str:
    """Return a secret of this run. With STRETTO_SECRET, even a rank of the process group needs that one too."""
    return hmac.digest(f"{read_given_secret(os.environ)} {nonce}".encode(), purpose.encode(), "sha256").hex()
