"""A simulated network: the same exchanges run on a virtual clock, in one thread."""

from stretto.transport.simulated.link import SimulatedLink
from stretto.transport.simulated.network import LinkSpec, SimNetwork
from stretto.transport.simulated.simulator import Simulator

__all__ = ["LinkSpec", "SimNetwork", "SimulatedLink", "Simulator"]
