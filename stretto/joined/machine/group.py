"""The machines of a run, as their agents see each other."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import torch

from stretto.agent.agent import Agent

_CALL: Final = "a round of stretto join"
_LABEL_BYTES: Final = 4
_MIN_BYTES: Final = 512
_SPARE_BYTES: Final = 64
_MAX_BYTES: Final = 4096


class AgentGroup:
    """Implements :class:`stretto.joined.protocol.ports.Group`."""

    def __init__(self, agent: Agent) -> None:
        self._agent = agent
        self._last: tuple[object, int] = None, 0
        """The members before the last gather, and its longest value. The next gather leaves that much room."""

    @property
    def label(self) -> int:
        return self._agent.label

    @property
    def labels(self) -> Sequence[int]:
        """The labels of all members, the oldest first."""
        return self._agent.members.labels

    @property
    def is_member(self) -> bool:
        return not self._agent.is_waiting

    @property
    def sees_newcomer(self) -> bool:
        return self._agent.loop.peers_for(_CALL).agent_waiting_to_join

    @property
    def sent_bytes(self) -> int:
        """By this machine since its start, with headers and with what it has relayed."""
        return self._agent.report().wire_sent

    def gather(self, data: bytes) -> dict[int, bytes] | None:
        """Return the data of each machine that is still a member, by label; None if this machine is no member."""
        own = torch.frombuffer(bytearray(self.label.to_bytes(_LABEL_BYTES) + data), dtype=torch.uint8)
        peers = self._agent.loop.peers_for(_CALL)
        parts = None
        while parts is None:
            members = self._agent.members
            longest = self._last[1] if self._last[0] is members else 0
            parts = peers.gather_bytes(own, _CALL, min(_MAX_BYTES, max(_MIN_BYTES, longest + _SPARE_BYTES)))
        if len(parts) == 1 and peers.sum([0], _CALL) is None:
            return None
        self._last = members, max(map(len, parts))
        found = {int.from_bytes(raw[:_LABEL_BYTES]): raw[_LABEL_BYTES:] for raw in (x.numpy().tobytes() for x in parts)}
        return {label: found[label] for label in self.labels}
