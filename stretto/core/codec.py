"""The Protocol of gradient compression: how a tensor is encoded for the network, and decoded."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar, Protocol

from stretto.core.link import Payload
from stretto.core.tensor_info import TensorInfo

if TYPE_CHECKING:
    from torch import Tensor

CodecState = Any
"""State that a codec keeps between calls: None, or plain values (dicts, lists, numbers, strings, tensors)."""
type Groups = tuple[tuple[Codec, tuple[tuple[int, int], ...]], ...]
"""Pairs of a codec and the ranges of elements that it encodes."""


class Codec(Protocol):
    """Encodes tensors for the network and decodes them. Immutable: its state is passed in and returned.

    Payloads of a ``summable`` codec are floating-point tensors of equal shapes at all agents, and are averaged on the
    way. Such a codec may use several ``passes``: :meth:`next_pass` turns the mean of one payload into the next payload,
    and :meth:`decode` reads the mean of the last one. The payload of any other codec is one uint8 vector, which is
    decoded separately for each agent.
    """

    kind: ClassVar[str] = "codec"

    @property
    def summable(self) -> bool:
        """True if an all-reduce can add payloads without decoding them."""

    @property
    def unbiased(self) -> bool:
        """True if the expected value of the decoded tensor is the original tensor."""
        ...

    @property
    def contracts(self) -> bool:
        """True if the error is always smaller than the tensor (in L2 norm). Error feedback requires this."""
        ...

    @property
    def passes(self) -> int:
        """The number of all-reduces that one tensor needs."""

    @property
    def exact(self) -> bool:
        """True if every payload has exactly :meth:`size` bytes; False if that is only the maximum."""
        ...

    def groups(self, like: TensorInfo) -> Groups:
        """Which codec encodes which elements. Only a codec that delegates to others returns others than itself."""
        ...

    def init(self, like: TensorInfo) -> CodecState:
        """Return the initial state for tensors that ``like`` describes."""

    def encode(self, x: Tensor, like: TensorInfo, state: CodecState) -> tuple[Payload, CodecState]:
        """Encode ``x``, which is not modified. The payload may share its memory.

        Raises:
            NonFinite: ``x`` holds NaN or infinity, and the codec does not allow them.
        """
        ...

    def next_pass(self, mean: Payload, like: TensorInfo, state: CodecState) -> tuple[Payload, CodecState]:
        """Return the payload of the next pass, given the mean of the previous payloads."""
        ...

    def decode(self, payload: Payload, like: TensorInfo, state: CodecState) -> tuple[Tensor, CodecState]:
        """Return a tensor of ``like``'s shape and dtype, from the payload of any agent or from the mean of all
        payloads.

        Raises:
            DamagedPayload: no codec of this kind produces such a payload.
        """
        ...

    def residual(self, like: TensorInfo, state: CodecState) -> Tensor | None:
        """Return what has not been sent yet and will be sent later (float32, flat), or None if the codec keeps no
        residual.
        """
        ...

    def subtract_sent(self, y: Tensor, payload: Payload, like: TensorInfo, state: CodecState) -> None:
        """Subtract from ``y`` (flat, of ``like``'s dtype) what this agent's latest payload contains of it."""
        ...

    def size(self, like: TensorInfo) -> int:
        """Bytes of the payload (sum of all passes). If the size depends on the data, the maximum."""
        ...

    def bound(self, x: Tensor) -> float:
        """An upper bound of the L2 norm of the error for ``x``, for any random draw."""
        ...
