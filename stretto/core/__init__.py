"""Shared types, and the Protocols between layers.

A collective is written once as ``async def`` over a :class:`Link`. It only sends, receives, sleeps and gathers
coroutines, so the same code runs on sockets and in the simulator.
"""

from stretto.core.codec import Codec, CodecState, Groups
from stretto.core.collective import CodecSlot, Collective, PeerAveraging
from stretto.core.link import Link, Message, Network, Payload
from stretto.core.strategy import OuterOptimizer, PeerAveragingPlan, Schedule, Signal, Strategy, WeightUpdate
from stretto.core.tensor_info import LayerRole, ParameterInfo, TensorInfo
from stretto.core.topology import ReductionTrees, Role, Topology
from stretto.core.world import Member, World

Named = ParameterInfo  # (an example in the manual of 0.4.0 imports it)

__all__ = [
    "Codec",
    "CodecSlot",
    "CodecState",
    "Collective",
    "Groups",
    "LayerRole",
    "Link",
    "Member",
    "Message",
    "Network",
    "OuterOptimizer",
    "ParameterInfo",
    "Payload",
    "PeerAveraging",
    "PeerAveragingPlan",
    "ReductionTrees",
    "Role",
    "Schedule",
    "Signal",
    "Strategy",
    "TensorInfo",
    "Topology",
    "WeightUpdate",
    "World",
]
