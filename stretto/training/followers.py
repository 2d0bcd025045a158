"""Averages what follows the weights of an agent and is not exchanged with them.

With local steps the weights of the agents differ between two exchanges. So does everything that a script or an
optimizer computes from them: a frozen teacher, a moving average, the second sequence of a schedule-free optimizer.
These are linear in the weights, so their mean over agents follows the mean weights. It is taken where a script may use
them: after a loop over the data, and in ``agent.synchronize()``.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor

from stretto.checkpoint.state_dict import Stateful
from stretto.core.logging import logger
from stretto.core.torch_internals import tree_leaves
from stretto.hooks.shared.checksum import checksum
from stretto.hooks.shared.master_weights import key_of_weights
from stretto.training.peers import MAX_NUMBERS, Peers
from stretto.training.position import Position
from stretto.training.prepared_models import PreparedModels
from stretto.training.state import TrainingState
from stretto.training.step_unit import name_step

_CALL: Final = "the average of frozen weights"


@torch.no_grad()
def average_followers(state: TrainingState, peers: Peers) -> None:
    """All agents call it after the same batch, when they have equal weights."""
    if not peers.is_connected:
        return
    if not state.synchronizer.keeps_weights_equal:
        if tensors := _of_own_weights(state.prepared[0]):
            _average_if_different(tensors, peers)
        for part in state.weight_averages:
            _average_state(part, state.prepared[0], peers)
    for copy in state.followers:  # (also if the weights stay equal: an agent that has restarted begins its copy anew)
        updates = max(peers.gather(int(copy.n_averaged), _CALL))
        floats = [x for x in (*copy.parameters(), *copy.buffers()) if x.is_floating_point()]
        _average_if_different(floats, peers, contributes=int(copy.n_averaged) == updates)
        copy.n_averaged.fill_(updates)


def _average_if_different(tensors: Sequence[Tensor | None], peers: Peers, *, contributes: bool = True) -> None:
    checksums = peers.gather([None if x is None else checksum(x) for x in tensors], _CALL)
    for x, found in zip(tensors, zip(*checksums, strict=False), strict=False):
        if x is not None and None not in found and len(set(found)) > 1:
            _average(x, peers, contributes=contributes)


def _average_state(part: Stateful, prepared: PreparedModels, peers: Peers) -> None:
    """Average the tensors in ``part`` that are shaped like weights. Skip entries that only some agents have."""
    state, shapes = part.state_dict(), {p.shape for p in prepared.models.exchanged.values()}
    entries = {
        str(key): [
            x for x in tree_leaves(entry) if isinstance(x, Tensor) and x.is_floating_point() and x.shape in shapes
        ]
        for key, entry in state.items()
    }
    counts = peers.gather({key: len(tensors) for key, tensors in entries.items()}, _CALL)
    common = [key for key in sorted(entries) if all(other.get(key) == len(entries[key]) for other in counts)]
    _average_if_different([x for key in common for x in entries[key]], peers)
    part.load_state_dict(state)  # (state_dict() may have returned copies)


def _of_own_weights(prepared: PreparedModels) -> list[Tensor | None]:
    """Return the frozen parameters, and the weights that optimizers keep; None for those they have not created yet."""
    in_optimizers = [
        optimizer.state.get(p, {}).get(key)
        for optimizer in prepared.optimizers
        if (key := key_of_weights(optimizer))
        for group in optimizer.param_groups
        for p in group["params"]
    ]
    return [*prepared.models.frozen.values(), *in_optimizers]


class Schedules:
    """Compares the agents' learning rates and step counts. With local steps their weights do not show a difference.

    Different rates cause one warning. Counts can differ by one after a join, if the newcomer's script has grouped the
    rest of the epoch's batches into other steps. Then all agents take the higher count.
    """

    def __init__(self, position: Position, state: TrainingState, peers: Peers) -> None:
        self._position, self._state, self._peers, self._has_warned = position, state, peers, False

    def compare(self, call: str) -> None:
        """Make one small exchange with all agents."""
        groups = [group for one in self._state.prepared for each in one.optimizers for group in each.param_groups]
        own = sum(float(group.get("lr") or 0.0) for group in groups)
        total, share, steps = self._peers.mean([own, 1.0, self._position.run_steps], call).tolist()
        trains_locally = self._state.synchronizer.trains_locally
        if trains_locally and self._position.joins and share > 0:
            self._position.on_steps_agreed(math.ceil(round(steps / share, 4)))
        differs = trains_locally and not math.isclose(own * share, total, rel_tol=1e-9)
        if differs and self._position.rank == 0 and not self._has_warned:
            self._has_warned = True
            step = name_step(self._position.committed_steps, self._position)
            logger.warning(
                f"after {step} the agents have different learning rates. A scheduler "
                "that follows a loss needs the same one on all agents: scheduler.step(agent.mean(loss)). Give "
                "schedulers to prepare(), so that an agent that restarts gets their state"
            )


def _average(x: Tensor, peers: Peers, *, contributes: bool) -> None:
    real = torch.view_as_real(x) if x.is_complex() else x
    flat = real.reshape(-1).to("cpu", copy=True)
    for chunk in flat.split(MAX_NUMBERS - 1):
        own = torch.cat([chunk.double(), chunk.new_ones(1, dtype=torch.float64)])
        total = peers.sum(own if contributes else own.zero_(), _CALL)
        if total is not None and total[-1]:
            chunk.copy_(total[:-1] / total[-1])
    real.copy_(flat.view(real.shape))
