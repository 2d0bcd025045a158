"""The messages by which a rank has its communicator move the bytes of an all-reduce. Each is one frame."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

from ..encoding import Message

Range: TypeAlias = list[int]
"""The position of another member in the plan, and the first and the end byte in the rank's own memory."""


@dataclass(frozen=True)
class Routes(Message):
    """What travels in each all-reduce from now on. Each list has an item for each bucket.

    Attributes:
        labels: the members, with this machine at ``position``.
        sent, received: the ranges of the encoded gradients.
        sent_sums, received_sums: those of their sums. Two members have none, since both add everything.
    """

    labels: tuple[int, ...]
    position: int
    sent: list[list[Range]]
    received: list[list[Range]]
    sent_sums: list[list[Range]]
    received_sums: list[list[Range]]


@dataclass(frozen=True)
class Begin(Message):
    """Receive the parts of the next all-reduce of this plan. The rank has read those of the last one."""

    plan: int


@dataclass(frozen=True)
class Send(Message):
    """Send the gradients of this bucket, or their sum."""

    bucket: int
    is_sum: bool = False


@dataclass(frozen=True)
class SendOffer(Message):
    """Send this offer to all members. It follows the last bucket. Only the ranks read its ``attachment``."""

    offer: bytes
    attachment: bytes


@dataclass(frozen=True)
class SendEarly(Message):
    """Send an attachment ahead of the gradients, and reply with that of each member. Once in an all-reduce."""

    attachment: bytes


Request: TypeAlias = Routes | Begin | Send | SendOffer | SendEarly


@dataclass(frozen=True)
class Arrived(Message):
    """How far the all-reduce of a plan is.

    Attributes:
        buckets: of how many the others' gradients are here.
        is_over: whether it has ended, which a revoked plan does at once.
        offers, attachments: those of the others, if all their parts are here.
        early: the reply to :class:`SendEarly`. Of a member that has sent none, it has the attachment of the offer.
        is_certain: whether all members have all their parts.
    """

    plan: int
    buckets: int = 0
    is_over: bool = False
    offers: list[bytes] | None = None
    is_certain: bool = False
    attachments: list[bytes] | None = None
    early: list[bytes] | None = None
