"""Resumes a run of a strategy with local steps (local SGD, DiLoCo, gossip) with another number of agents.

All agents start from the weights that were common to all in the checkpoint. The mean of an exchange that had ended but
was not applied yet is applied now. The batches since then are trained again.

That would lose what is only in each agent's own part of the checkpoint: the training of gossip, weights that all
scripts have written, and steps without a loader. It would also leave a scheduler ahead of the run. In these cases the
agents start from the mean of the former agents' weights instead, and no batch is trained again. Weights that only some
scripts had swapped in, such as the EMA of rank 0, stay out of that mean.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Any, Final, NamedTuple

import msgspec
import torch
from torch import Tensor

from stretto.core.devices import on_device_of
from stretto.core.round import RoundResult
from stretto.training.buckets.model_buffers import change_since
from stretto.training.local.synchronizer import LocalTrainingSynchronizer
from stretto.training.peers import Peers

_CALL: Final = "the resume"


class FormerAgent(NamedTuple):
    """An agent's own part of the checkpoint.

    Attributes:
        trained: its weights and buffers; None if it had those that all had.
        remembered: what its communicator remembered of averages with peers, by bucket.
    """

    trained: dict[str, Any] | None
    remembered: Sequence[Any] = ()


class FormerAgents:
    """The former agents whose parts this agent takes over. All agents create it together.

    Attributes:
        needs_mean: whether their own weights have something that training the last batches again would not bring back.
        had_own_weights: whether any former agent had other weights than the common ones.
    """

    def __init__(self, synchronizer: LocalTrainingSynchronizer, former: Sequence[FormerAgent], peers: Peers) -> None:
        self._synchronizer, self._former, self._peers = synchronizer, former, peers
        states = [agent.trained or {} for agent in former]
        own = [(*synchronizer.script.find_one_time(state.get("edits")), bool(state)) for state in states]
        reports = [report for of_agent in peers.gather(own, _CALL) for report in of_agent]
        self._written = sorted(_intersect([trained + untrained for trained, untrained, _ in reports]))
        untrained_in_all = _intersect([untrained for _, untrained, _ in reports])
        self._swapped = [set(untrained) - untrained_in_all for _, untrained, _ in own]
        self.had_own_weights = any(has_own for *_, has_own in reports)
        self.needs_mean = synchronizer.averages_with_peers_only or bool(self._written)
        if not former:  # (its optimizers keep the masters of the weights that the checkpoint will replace)
            synchronizer.script.find_master_weights()

    @torch.no_grad()
    def merge(self, *, takes_mean: bool) -> None:
        """Take over their parts. The weights that all agents had in common are already loaded."""
        synchronizer = self._synchronizer
        if self._former:
            synchronizer.script.find_master_weights(self._first_weights)
        _apply_pending_mean(synchronizer, [agent.trained for agent in self._former], self._peers)
        if takes_mean:
            written = self._start_from_written_weights()
            self._add_mean_change()
            synchronizer.load_shared_state(synchronizer.shared_state())
            synchronizer.script.share(written)
        synchronizer.script.on_resized()

    @property
    def _first_weights(self) -> list[Tensor]:
        """The own weights of the former agent whose optimizer states this one has; empty if there are none."""
        first = self._former[0].trained if self._former else None
        return [x for of_bucket in first["drifts"]["weights"] for x in of_bucket] if first else []

    def _start_from_written_weights(self) -> list[Tensor]:
        """Load the first agent's values of the written parameters, and return these. Equal values then stay exact."""
        parameters = self._synchronizer.pseudo_gradients.parameters
        if weights := self._first_weights:
            for index in self._written:
                parameters[index].copy_(weights[index])
        written: list[Tensor] = [parameters[index] for index in self._written]
        self._peers.broadcast_tensors([p.detach() for p in written], _CALL)
        return written

    def _add_mean_change(self) -> None:
        """Add the mean of the former agents' changes to the common weights and buffers."""
        pseudo_gradients = self._synchronizer.pseudo_gradients
        shared = [*(p.detach() for p in pseudo_gradients.parameters), *pseudo_gradients.buffers]
        changes = [torch.zeros_like(x) for x in shared]
        counts = torch.full((len(shared),), len(self._former), dtype=torch.float64, device="cpu")
        buffers = set(range(len(pseudo_gradients.parameters), len(shared)))
        for number, (agent, swapped) in enumerate(zip(self._former, self._swapped, strict=True)):
            left_out = swapped if pseudo_gradients.model_buffers.includes_former(number) else swapped | buffers
            counts[sorted(left_out)] -= 1
            for index, change in self._find_changes(agent, shared):
                if index not in left_out:
                    changes[index].add_(on_device_of(change, changes[index]))
        self._peers.average_tensors([counts, *changes])
        for x, change, count in zip(shared, changes, counts.tolist(), strict=True):
            x.add_(change.div_(count))

    def _find_changes(self, agent: FormerAgent, shared: Sequence[Tensor]) -> Iterator[tuple[int, Tensor]]:
        """Yield what the ``shared`` parameters and buffers lack of an agent's training, each with its index."""
        buckets = self._synchronizer.buckets
        firsts = [0, *accumulate(len(bucket.parameters) for bucket in buckets)]
        if agent.trained is not None:
            drifts = agent.trained["drifts"]
            starts = {  # (the pending mean has the training until these weights)
                index: x
                for bucket, weights in (*drifts["bases"], *drifts["left"])
                for index, x in enumerate(weights, firsts[bucket])
                if index not in self._written
            }
            own = [*(x for of_bucket in drifts["weights"] for x in of_bucket), *drifts["buffers"]]
            for index, (x, common) in enumerate(zip(own, shared, strict=True)):
                yield index, change_since(x, on_device_of(starts.get(index, common), x))
        for bucket, not_received in self._synchronizer.peers.not_received(agent.remembered):  # (opposite in sign)
            for index, x in enumerate(buckets[bucket].split(not_received), firsts[bucket]):
                yield index, -x.view(shared[index].shape)


def _intersect(indices: Sequence[Sequence[int]]) -> set[int]:
    return set(indices[0]).intersection(*indices[1:]) if indices else set()


def _apply_pending_mean(
    synchronizer: LocalTrainingSynchronizer, local_states: Sequence[dict[str, Any] | None], peers: Peers
) -> None:
    """Apply the mean that was pending. The first agent's part has it, and it was the same for all."""
    local_state = local_states[0] if local_states else None
    found = _load_pending_means(synchronizer, local_state) if local_state is not None else None
    pending = peers.broadcast_text(msgspec.json.encode(found).decode() if found is not None else "")
    if not pending:
        return
    first, last, whole, edited = msgspec.json.decode(pending)
    peers.broadcast_tensors([bucket.mean for bucket in synchronizer.pseudo_gradients.buckets[first:last]])
    for index in range(first, last):
        synchronizer.pseudo_gradients.apply_mean(
            index, RoundResult(0, (), whole), synchronizer.count_steps(), replace=True, outer_step=not edited
        )


def _load_pending_means(
    synchronizer: LocalTrainingSynchronizer, local_state: dict[str, Any]
) -> tuple[int, int, bool, bool] | None:
    """Load the means of a pending exchange from the state of a former agent.

    Returns:
        The first bucket that the exchange covers, the one after the last, whether all expected agents took part, and
        whether a script had edited the weights. None if there is nothing to apply.
    """
    pending = synchronizer.load_pending(local_state)
    if pending is None or pending.result is None or pending.result.not_in_world or not pending.buckets:
        return None
    return pending.buckets[0], pending.buckets[-1] + 1, pending.result.complete, pending.weights_edited
