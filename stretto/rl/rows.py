"""Arrays that each agent has, of the same sizes everywhere, for all agents."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from typing import Any, Final

import numpy as np
import torch

from stretto.agent.agent import Agent
from stretto.training.peers import MAX_BYTES

_CALL: Final = "an exchange of experience"


def gather_rows(agent: Agent, own: Sequence[np.ndarray[Any, Any]]) -> list[list[np.ndarray[Any, Any]]]:
    """Return the arrays of each agent, in the order of ranks.

    All agents call it between the same two steps, with arrays of the same shapes. If agents are lost meanwhile, there
    are zeros in place of their arrays. An agent that is no member any more gets nothing.
    """
    peers = agent.loop.peers_for(_CALL)
    packed = torch.from_numpy(np.concatenate([x.reshape(-1).view(np.uint8) for x in own]))
    while True:
        parts, pieces, members = packed.split(MAX_BYTES // agent.size), [], agent.members
        for part in parts:
            rows = peers.gather_rows(part, _CALL)
            if rows is None:
                return []
            pieces.append(rows.numpy().copy())
            if agent.members is not members:
                break
        if agent.members is members or len(parts) == 1:
            return [_unpack(row, own) for row in np.concatenate(pieces, axis=1)]


def _unpack(row: np.ndarray[Any, Any], own: Sequence[np.ndarray[Any, Any]]) -> list[np.ndarray[Any, Any]]:
    """Return the arrays in ``row``, of the types and shapes of ``own``."""
    starts = accumulate((x.nbytes for x in own), initial=0)
    return [row[at : at + x.nbytes].view(x.dtype).reshape(x.shape) for x, at in zip(own, starts, strict=False)]
