"""What strategies with peer averaging have in common: requests to other agents, and rare full synchronizations.

Each agent answers requests at once and never waits for anyone else before. So two agents may send requests to each
other, or any number in a circle, without a deadlock. Requests are numbered, so that no answer is used for another
request. ``mix`` and ``serve`` share one link, and use different tags.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor

from stretto.codecs.identity import Identity
from stretto.collectives.allreduce import AllReduce
from stretto.collectives.topologies.auto import Auto
from stretto.core import Codec, CodecState, Link, Message, Payload, PeerAveragingPlan, Strategy, TensorInfo
from stretto.core.link import ANY
from stretto.errors import ProtocolError, UsageError
from stretto.strategies.outer_optimizers import Mean
from stretto.strategies.schedules import SamplesOnly
from stretto.strategies.weight_updates import Replace

REQUEST_TAG: Final = 0
ANSWER_TAG: Final = 1


async def request(link: Link, peer: int, payload: Payload, requests_sent: dict[int, int]) -> Payload:
    """Send a request to ``peer`` and return its answer.

    Args:
        requests_sent: number of requests to each peer so far; updated.

    Raises:
        PeerLost: the peer is gone.
        ProtocolError: the answer is for another request.
    """
    number = requests_sent[peer] = requests_sent.get(peer, 0) + 1
    arrival = link.recv(peer, ANSWER_TAG)
    link.send(peer, (torch.tensor([number]), *payload), REQUEST_TAG)
    answered_number, answer = _split_message(await arrival)
    if answered_number != number:
        raise ProtocolError(
            f"agent {peer} answered request {answered_number} of agent {link.rank} instead of {number}; this is a bug, "
            "please report it"
        )
    return answer


@dataclass(frozen=True, slots=True)
class Request:
    """A received request. It must be answered exactly once."""

    sender: int
    number: int
    payload: Payload

    def answer(self, link: Link, payload: Payload, requests_answered: dict[int, int]) -> None:
        """Send the answer, and count it in ``requests_answered``."""
        requests_answered[self.sender] = requests_answered.get(self.sender, 0) + 1
        link.send(self.sender, (torch.tensor([self.number]), *payload), ANSWER_TAG)


async def serve_requests(link: Link) -> Request:
    """Return the next request of any agent.

    Raises:
        PeerLost: no other agent is left.
        ProtocolError: the message is not a request.
    """
    message = await link.recv(ANY, REQUEST_TAG)
    return Request(message.src, *_split_message(message))


def _split_message(message: Message) -> tuple[int, Payload]:
    """Return the number of a request, and its payload."""
    number = message.payload[0] if message.payload else None
    if number is None or number.dtype != torch.int64 or number.numel() != 1:
        raise ProtocolError(
            f"agent {message.src} sent no request number: check that all agents run the same version and strategy"
        )
    return int(number), message.payload[1:]


def check_decodable_alone(codec: Codec, who: str) -> None:
    """Check that a payload of this codec can be decoded without those of all other agents.

    Raises:
        UsageError: it cannot, because only the mean of all payloads is meaningful, or because all agents must encode
            equally often.
    """
    if codec.summable and str(codec) != str(Identity()):
        raise UsageError(
            f"{who}: codec {codec} only supports means of all agents, but here two agents average: use identity, or a "
            "codec that is not summable, such as int8"
        )


def encode_decode(x: Tensor, codec: Codec, like: TensorInfo, state: CodecState) -> tuple[Payload, Tensor, CodecState]:
    """Encode ``x``. Return the payload, the tensor that every receiver decodes from it, and the new codec state.

    Raises:
        NonFinite: ``x`` holds NaN or infinity, which the codec cannot send.
    """
    payload, state = codec.encode(x, like, state)
    read, state = codec.decode(payload, like, state)
    return payload, read, state


def record_samples_only(settle: int, codec: Codec, beside: PeerAveragingPlan, text: str) -> Strategy:
    """Return a strategy with peer averaging in which all agents regularly synchronize only the record of trained
    samples.

    They do so every ``settle`` batches while they train, and wait for the result half as many batches later. They take
    the mean of all weights only when an agent joins, on request, and at the end.

    Raises:
        UsageError: ``settle`` is below 1.
    """
    return Strategy(
        signal="pseudo_gradient",
        schedule=SamplesOnly(settle),
        exchange=AllReduce(Auto()),
        codec=codec,
        outer=Mean(),
        landing=Replace(settle // 2),
        beside=beside,
        text=text,
    )
