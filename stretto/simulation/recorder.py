"""Writes what one simulated agent trains into the record of the run, from which the checks compute it again."""

from __future__ import annotations

import math
from itertools import accumulate, chain
from typing import Any

import torch
from torch import Tensor, nn

from stretto.core import Strategy
from stretto.core.decoding import decode_json
from stretto.core.round import RoundResult
from stretto.data import Ledger, Shard
from stretto.data.assignment import Ranges, subtract_ranges
from stretto.data.base import parse_shard_state
from stretto.parameter_server.leases import Lease
from stretto.parameter_server.partitioning import plan_partitions
from stretto.parameter_server.training.synchronizer import ParameterServerSynchronizer
from stretto.simulation.checks import InvariantError, check_step
from stretto.simulation.process import SimulatedProcess
from stretto.simulation.toy_problem import AveragedPiece, Part
from stretto.strategies.server_options import ServerOptions
from stretto.training.local.synchronizer import LocalTrainingSynchronizer
from stretto.training.served import TrainingStatus
from stretto.training.state import TrainingState


class Recorder:
    """Follows one agent through the tree of states in :class:`~stretto.simulation.toy_problem.TrainingRecord`.

    It is given to ``prepare()``, so an agent that joins learns the id of the state that it receives.

    Attributes:
        state_id: the id of this agent's state; "" until it has the model of the run.
    """

    def __init__(
        self, process: SimulatedProcess, state: TrainingState, model: nn.Module, optimizer: torch.optim.Optimizer
    ) -> None:
        self._process, self._state, self._optimizer = process, state, optimizer
        self._parameters = list(model.parameters())
        sizes = [p.numel() for p in self._parameters]
        self._starts = dict(zip(map(id, self._parameters), accumulate(sizes[:-1], initial=0), strict=True))
        self._record, self._history = process.cluster.record, process.cluster.history
        self._ballast = torch.zeros(process.cluster.problem.ballast, dtype=torch.uint8)
        self._committed: tuple[RoundResult, tuple[Part, ...], bool, tuple[AveragedPiece, ...]] | None = None
        self._rounds: list[RoundResult] = []
        self._leases: list[Lease] = []
        self.state_id = self._loaded_id = ""

    # What is recorded

    @property
    def weights(self) -> Tensor:
        """The weights of this agent."""
        return torch.cat([p.detach().flatten() for p in self._parameters])

    @property
    def shared_weights(self) -> Tensor:
        """The weights that all agents share."""
        shared = self._state.synchronizer.shared_tensors()
        return torch.cat([shared.get(id(p), p).detach().flatten() for p in self._parameters])

    @property
    def _shared_momentum(self) -> Tensor:
        """The optimizer state that all agents share: that of the outer optimizer, if they train locally."""
        synchronizer = self._state.synchronizer
        if isinstance(synchronizer, LocalTrainingSynchronizer):
            states = [synchronizer.pseudo_gradients.momentum.get(id(p)) for p in self._parameters]
        else:
            states = [self._optimizer.state.get(p, {}).get("momentum_buffer") for p in self._parameters]
        return torch.cat(
            [(torch.zeros_like(p) if x is None else x).flatten() for x, p in zip(states, self._parameters, strict=True)]
        )

    def on_prepared(self) -> None:
        """This agent has the weights of the first one."""
        self.state_id = self._record.add_root(self.weights)

    # Strategies without parameter servers

    def on_round(self, result: RoundResult) -> None:
        """A round has ended. It may be one of the early rounds of a full synchronization."""
        self._rounds.append(result)

    def before_commit(self, shard: Shard, strategy: Strategy, result: RoundResult, pending: int) -> None:
        """An exchange has included all batches of its contributors but the last ``pending`` ones."""
        if self._committed is not None:
            raise InvariantError("an agent commits two exchanges, and has not applied the first one")
        batches = parse_shard_state(shard.state_dict()).pending
        of_members = [
            Part(uid, one.assignment.epoch, one.assignment.part(one.step, rank), one.assignment.share(one.step, rank))
            for one in batches[: len(batches) - pending]
            for rank, uid in enumerate(one.members)
        ]
        pieces, self._rounds = self._find_pieces([*self._rounds, result], of_members), []
        scheduled = strategy.schedule.due(shard.batches_drawn - 1)
        self._committed = result, _parts_in(result, of_members), scheduled, pieces

    def _find_pieces(self, results: list[RoundResult], parts: list[Part]) -> tuple[AveragedPiece, ...]:
        """Return what a full synchronization has averaged, if it consists of the last of these rounds."""
        synchronizer = self._state.synchronizer
        if not isinstance(synchronizer, LocalTrainingSynchronizer) or self._process.uid not in results[-1].contributors:
            return ()
        transfers = synchronizer.pseudo_gradients.transfers
        rounds = [[one.piece for one in round] for round in transfers.rounds] or [[*chain(*transfers.pieces)]]
        return tuple(
            AveragedPiece(start + piece.start, start + piece.stop, _parts_in(result, parts))
            for pieces, result in zip(reversed(rounds), reversed(results), strict=False)
            for piece in pieces
            for start in [self._starts[id(transfers.buckets[piece.bucket].parameters[0])]]  # (its only one)
        )

    def record_changes(self) -> None:
        """Record the exchange that was committed, or the update that was applied, since the last call."""
        if self._history is not None or not self.state_id:
            return
        weights, momentum = self.shared_weights, self._shared_momentum
        if self._committed is not None:
            (result, parts, scheduled, pieces), self._committed = self._committed, None
            contributors = tuple({part.uid for part in parts})
            state_id = self._record.commit(
                self.state_id, parts, contributors, weights, momentum, scheduled=scheduled, pieces=pieces
            )
            self._advance(result, state_id)
        elif not self._record.matches(self.state_id, weights, momentum):
            self.state_id = self._record.commit(self.state_id, (), (), weights, momentum, pieces=())

    def _advance(self, result: RoundResult, state_id: str) -> None:
        if not math.isfinite(self.weights.sum()):
            raise InvariantError(f"the weights are {self.weights.tolist()}")
        self.state_id = self._process.states[result.round] = state_id
        check_step(self._process, result.round, self._process.cluster.agents)

    # Parameter servers

    def before_serving(self) -> None:
        """The servers are about to get the model: record which weights each of their partitions holds."""
        synchronizer, server = self._state.parameter_server, self._process.cluster.strategy.exchange
        assert isinstance(synchronizer, ParameterServerSynchronizer) and isinstance(server, ServerOptions)
        assert self._history is not None
        for partition in plan_partitions(synchronizer.gradients.served_buckets, server.slot):
            (p,) = synchronizer.gradients.buckets[partition.bucket].parameters
            self._history.element_indices[partition.number] = self._starts[id(p)] + torch.arange(
                partition.start, partition.stop
            )

    def on_leased(self, lease: Lease) -> None:
        """The script trains these samples. They are pushed together with earlier ones that were not pushed yet."""
        synchronizer = self._state.parameter_server
        assert isinstance(synchronizer, ParameterServerSynchronizer) and self._history is not None
        continues = synchronizer.trains_locally and synchronizer.gradients.has_unpushed
        self._leases = [*(self._leases if continues else ()), lease]
        self._history.leases[self._process.uid, lease.number] = tuple(self._leases)

    def on_servers_stopped(self, result: RoundResult, before: Ledger, status: bytes) -> None:
        """All agents have the same values. The samples that the servers report are trained."""
        after = decode_json(status, TrainingStatus).ledger
        assert after is not None
        parts = tuple(Part(0, epoch, ranges, 1.0) for epoch, ranges in _trained_between(before, after))
        self._advance(result, self._record.commit(self.state_id, parts, (), self.weights, torch.zeros(0)))

    # Agents that join

    def state_dict(self) -> dict[str, Any]:
        if not self.state_id:
            raise InvariantError("an agent without the model was asked for its state")
        return {"state_id": self.state_id, "ballast": self._ballast}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._loaded_id = state["state_id"]  # (a script that passes through trained epochs also loads its own)

    def on_state_received(self) -> None:
        """This agent has loaded the state of another one. Check that it is the state whose id came with it."""
        self.state_id, self._committed = self._loaded_id, None
        if self._history is None:
            self._record.check_received_state(self.state_id, self.shared_weights, self._shared_momentum)


def _parts_in(result: RoundResult, parts: list[Part]) -> tuple[Part, ...]:
    return tuple(part for part in parts if part.uid in result.contributors)


def _trained_between(before: Ledger, after: Ledger) -> list[tuple[int, Ranges]]:
    """Return, by epoch, the samples that were trained between two ledgers."""
    found = []
    whole = ((0, before.samples or 0),)
    for epoch in range(before.epoch, after.epoch + 1 + len(after.left_in_later_epochs)):
        remaining = [(before.left, *before.left_in_later_epochs), (after.left, *after.left_in_later_epochs)]
        before_left, after_left = (
            x[epoch - ledger.epoch] if 0 <= epoch - ledger.epoch < len(x) else (() if epoch < ledger.epoch else whole)
            for x, ledger in zip(remaining, (before, after), strict=True)
        )
        done = subtract_ranges(before_left, after_left)
        if done:
            found.append((epoch, done))
    return found
