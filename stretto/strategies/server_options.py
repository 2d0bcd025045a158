"""Options of the parameter server: how far agents may be apart, and how delayed gradients are applied."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

from stretto.codecs.identity import Identity
from stretto.core import Codec
from stretto.core.registry import register
from stretto.errors import UsageError


@register("server", kind="exchange")
@dataclass(frozen=True)
class ServerOptions:
    """The model is stored in partitions on servers. Agents push gradients and pull the new weights.

    Attributes:
        staleness: by how many steps an agent may be ahead of the slowest one. 0: all agents step together, with the
            mean of their gradients (BSP). k: an agent waits when it is more than k steps ahead (SSP; Ho et al.: More
            Effective Distributed ML via a Stale Synchronous Parallel Parameter Server, NeurIPS 2013). None: agents
            never wait (ASP).
        damped: multiply the learning rate of a gradient by 1 / (1 + tau), where tau is the number of pushes that were
            applied since its weights were read.
        compensate: delay compensation: lambda in equation 10 of Zheng et al. 2017 (arXiv 1609.08326); 0 turns it off.
        pull: compression of the weights that are sent to agents.
        replicas: copies of each partition; 0: 2, where there are two processes that can hold one.
        slot: bytes of a partition; 0: an eighth of the model, within limits.
        lazy: agents pull only those rows of embedding tables that they look up.

    Raises:
        UsageError: an option has an impossible value.

    >>> str(ServerOptions(4, damped=True))
    'server(4, true)'
    """

    staleness: int | None = None
    damped: bool = False
    compensate: float = 0.0
    pull: Codec = Identity()  # noqa: RUF009
    replicas: int = 0
    slot: int = 0
    lazy: bool = False
    kind: ClassVar[str] = "exchange"

    def __post_init__(self) -> None:
        if self.staleness is not None and (type(self.staleness) is not int or self.staleness < 0):
            raise UsageError(f"{self}: staleness is a number of steps: 0 or more, such as 4, or none for no limit")
        if not 0 <= self.compensate < math.inf:
            raise UsageError(
                f"{self}: compensate must be 0 or above; 0.04 is usual, and 0 turns delay compensation off"
            )
        if self.staleness == 0 and (self.damped or self.compensate):
            which = "damped" if self.damped else "compensate"
            raise UsageError(
                f"{self}: with staleness 0 no gradient is delayed; leave {which} out, or set a staleness such as 4"
            )
        if type(self.replicas) is not int or self.replicas < 0:
            raise UsageError(
                f"{self}: replicas is the number of copies of each partition: 2 survives the loss of a process, and 0 "
                "chooses automatically"
            )
        if type(self.slot) is not int or self.slot < 0:
            raise UsageError(
                f"{self}: slot is the size of a partition in bytes, such as 1048576; 0 chooses automatically"
            )
