"""The inputs of a forecast: the model, the agents' computing times, the network, and the costs of communication."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from torch import nn

from stretto.core import Network, ParameterInfo
from stretto.errors import UsageError
from stretto.training.buckets.parameters import parameter_infos
from stretto.transport.simulated import SimNetwork


@dataclass(frozen=True, kw_only=True)
class Costs:
    """What communication costs in addition to the network. Times are seconds of one core.

    Attributes:
        message, byte: time for each message and for each byte of it, at the sender and at the receiver.
        codec: time for each byte that a codec encodes; decoding takes half of it.
        codecs: measured times of some codecs, as (text, seconds per byte); they replace ``codec``.
        touched: time for each byte that is copied, or that a strategy computes with.
        order: time from a request of the training process to its communicator, and back.
        share: part of the network's rate that is left for tensors, after headers and pauses of congestion control.
    """

    message: float = 80e-6
    byte: float = 7e-9
    codec: float = 3e-9
    codecs: tuple[tuple[str, float], ...] = ()
    touched: float = 0.2e-9
    order: float = 1e-3
    share: float = 0.92


FREE = Costs(message=0, byte=0, codec=0, touched=0, order=0, share=1)
"""Nothing but the network takes time."""


@dataclass(frozen=True, kw_only=True)
class Situation:
    """The conditions of a training.

    Attributes:
        parameters: of the model, in its order; all are float32.
        compute: seconds of a step of each agent, without waiting for others.
        network: the network between the agents.
        agreed: the network values that the agents measured. They determine topologies and chunk sizes. By default they
            follow from ``network``.
        batch: samples of one agent in a step.
        buffers: number of elements of floating-point buffers, which are averaged together with the gradients.
        hosts: host number of each agent; by default each agent has its own host.
        native: agents on one host share memory and use its own all-reduce (link ``shm``).
        cores: number of cores of a machine for its communicators; 0 means enough for all.
        machines: machine number of each agent, if that is not its host.

    Raises:
        UsageError: there are no agents or no parameters.
    """

    parameters: tuple[ParameterInfo, ...]
    compute: tuple[float, ...]
    network: SimNetwork = field(default_factory=SimNetwork)
    agreed: Network | None = None
    batch: int = 1
    buffers: int = 0
    hosts: tuple[int, ...] = ()
    native: bool = False
    cores: int = 0
    machines: tuple[int, ...] = ()
    costs: Costs = field(default_factory=Costs)

    def __post_init__(self) -> None:
        if not self.parameters or not self.compute or min(self.compute) < 0:
            raise UsageError(
                "a forecast needs a model with parameters, and for each agent a computing time of 0 or more"
            )
        for name, numbers in (("hosts", self.hosts), ("machines", self.machines)):
            if numbers and len(numbers) != self.agents:
                raise UsageError(f"{name} has {len(numbers)} numbers for {self.agents} agents; give one for each agent")

    @property
    def agents(self) -> int:
        return len(self.compute)

    def of(self, agents: int) -> Situation:
        """Returns the same situation with another number of agents, by repeating the agents and their hosts."""

        def repeated(numbers: tuple[int, ...]) -> tuple[int, ...]:
            copies, count = agents // self.agents + 1, max(numbers, default=0) + 1
            return tuple(number + count * copy for copy in range(copies) for number in numbers)[:agents]

        compute = self.compute * (agents // self.agents + 1)
        return replace(self, compute=compute[:agents], hosts=repeated(self.hosts), machines=repeated(self.machines))


def shapes_of(*models: nn.Module) -> tuple[tuple[ParameterInfo, ...], int]:
    """Returns the ``parameters`` and ``buffers`` of a :class:`Situation` for the trainable part of these models."""
    trained = {id(p) for model in models for p in model.parameters() if p.requires_grad}
    buffers = sum(b.numel() for model in models for b in model.buffers() if b.is_floating_point())
    return tuple(info for key, info in parameter_infos(models).items() if key in trained), buffers
