"""The problem that simulated agents train, and the record of all their steps.

Sample i pulls the weights w towards its own target t_i: its gradient is a_i (w - t_i). So the mean over any set of
samples is exact up to rounding, whichever agent computed which part, and one process that repeats the recorded steps
(:meth:`TrainingRecord.replay`) must end with the same weights.
"""

from __future__ import annotations

import hashlib
import random
from dataclasses import dataclass, field

import torch
from torch import Tensor

from stretto.core import CodecState, Strategy
from stretto.data import Ranges
from stretto.simulation.checks import InvariantError
from stretto.simulation.server_history import History
from stretto.strategies.outer_step import update_for
from stretto.strategies.server_options import ServerOptions
from stretto.strategies.weight_updates import Replace

RATE = 0.1
MOMENTUM = 0.9
_MAX_CACHED_BATCHES = 1000


@dataclass(frozen=True)
class ToyProblem:
    """The problem, and how agents train it.

    Attributes:
        coefficients: a_i for each sample.
        weighted_targets: a_i t_i for each sample.
        sizes: the number of weights in each bucket.
        batch_size: samples for each agent and step.
        epochs: epochs to train.
        ballast: additional bytes of state, so that joining agents receive it in several pieces.
        measures_network: whether agents measure their network first.
        number_fraction: the fraction of steps before which agents average a number.
        draws_late: whether they draw the next batch after that instead of before.
        checkpoint_after: batches after which the first agent requests a checkpoint; 0: never.
        loops_over_epochs: whether the script has a loop over epochs, with one pass over the loader in each.
    """

    coefficients: Tensor
    weighted_targets: Tensor
    sizes: tuple[int, ...]
    batch_size: int
    epochs: int
    ballast: int
    measures_network: bool
    number_fraction: float
    draws_late: bool
    checkpoint_after: int = 0
    loops_over_epochs: bool = False
    _means: dict[tuple[int, ...], tuple[Tensor, Tensor]] = field(default_factory=dict, compare=False, repr=False)

    @property
    def samples(self) -> int:
        return len(self.coefficients)

    @property
    def dtype(self) -> torch.dtype:
        return self.weighted_targets.dtype

    def averages_number(self, step: int) -> bool:
        """Whether all agents average a number before this step."""
        return (step * 2654435761 & 0xFFFF) < self.number_fraction * 0x10000

    def gradient(self, weights: Tensor, positions: list[int]) -> Tensor:
        """Return the mean gradient of these samples; zeros if there are none."""
        if not positions:
            return torch.zeros_like(weights)
        coefficient, weighted_target = self._batch_means(tuple(positions))
        return weights * coefficient - weighted_target

    def _batch_means(self, positions: tuple[int, ...]) -> tuple[Tensor, Tensor]:
        means = self._means.get(positions)
        if means is None:
            index = torch.tensor(positions)
            means = self.coefficients[index].mean(), self.weighted_targets[index].mean(0)
            if len(self._means) < _MAX_CACHED_BATCHES:
                self._means[positions] = means
        return means


def draw_problem(rng: random.Random, epochs: int = 2) -> ToyProblem:
    """Draw a problem with 24 to 56 samples. A few have a large state, and a few measure the network."""
    draw = torch.Generator().manual_seed(rng.randrange(1 << 32))
    samples, first, second = rng.randint(24, 56), rng.randint(3, 7), rng.randint(3, 7)
    coefficients = 0.2 + 0.6 * torch.rand(samples, generator=draw, dtype=torch.float64)
    targets = torch.randn(samples, first + second, generator=draw, dtype=torch.float64)
    return ToyProblem(
        coefficients=coefficients,
        weighted_targets=coefficients[:, None] * targets,
        sizes=(first, second),
        batch_size=rng.randint(2, 4),
        epochs=epochs,
        ballast=5 << 18 if rng.random() < 0.04 else 0,
        measures_network=rng.random() < 0.02,
        number_fraction=rng.random() / 2,
        draws_late=rng.random() < 0.7,
        checkpoint_after=int(torch.randint(6, (), generator=draw)),
        loops_over_epochs=bool(torch.randint(2, (), generator=draw)),
    )


def positions_in(ranges: Ranges) -> list[int]:
    return [i for start, stop in ranges for i in range(start, stop)]


@dataclass(frozen=True, slots=True)
class Part:
    """The samples of one batch that agent ``uid`` trained, and the weight of their mean gradient."""

    uid: int
    epoch: int
    ranges: Ranges
    share: float


@dataclass(frozen=True, slots=True)
class AveragedPiece:
    """The weights from ``start`` to ``stop``, and the batches that are in their mean pseudo-gradient.

    A large model is exchanged in several rounds, so an agent that fails meanwhile is in the means of some pieces only.
    """

    start: int
    stop: int
    parts: tuple[Part, ...]


@dataclass(frozen=True)
class Commit:
    """A step that an agent applied.

    Attributes:
        previous: the id of the state before it.
        parts: the samples that were trained.
        contributors: uids of the agents that took part.
        weights: the weights after the step.
        momentum: the optimizer state that all agents share.
        scheduled: whether the strategy's schedule planned this exchange; others happen when members change.
        pieces: of a full synchronization with local steps. An agent that joins in its last round does not know them.
    """

    previous: str
    parts: tuple[Part, ...]
    contributors: tuple[int, ...]
    weights: Tensor
    momentum: Tensor
    scheduled: bool = True
    pieces: tuple[AveragedPiece, ...] = ()


class TrainingRecord:
    """Records the steps of all agents as a tree of states. Agents with equal states have the same state id.

    ``history``: what parameter servers did, where there are any.
    """

    def __init__(self, problem: ToyProblem, history: History | None = None) -> None:
        self._job = problem
        self.history = history
        self._commits: dict[str, Commit] = {}

    def add_root(self, weights: Tensor) -> str:
        """Add the state before training, with these weights, and return its id."""
        return self._add(Commit("", (), (), weights.clone(), torch.zeros_like(weights)))

    def commit(
        self,
        before: str,
        parts: tuple[Part, ...],
        contributors: tuple[int, ...],
        weights: Tensor,
        momentum: Tensor,
        *,
        scheduled: bool = True,
        pieces: tuple[AveragedPiece, ...] | None = None,
    ) -> str:
        """Record a step from state ``before`` and return the id of the new state.

        Args:
            parts: the samples that were trained, in order for each agent.
            contributors: uids of the agents that took part.
            pieces: by default, all weights are one piece.
        """
        pieces = (AveragedPiece(0, len(weights), parts),) if pieces is None else pieces
        return self._add(
            Commit(before, parts, tuple(sorted(contributors)), weights.clone(), momentum.clone(), scheduled, pieces)
        )

    def matches(self, state_id: str, weights: Tensor, momentum: Tensor) -> bool:
        """Whether the state with this id has these weights and this momentum."""
        found = self._commits[state_id]
        return torch.equal(found.weights, weights) and torch.equal(found.momentum, momentum)

    def weights(self, state_id: str) -> Tensor:
        return self._commits[state_id].weights

    def check_received_state(self, state_id: str, weights: Tensor, momentum: Tensor) -> None:
        if state_id not in self._commits:
            raise InvariantError("a joining agent received a state that no agent has reached")
        if not self.matches(state_id, weights, momentum):
            raise InvariantError("a joining agent received other weights than announced")

    def previous(self, state_id: str) -> str:
        return self._commits[state_id].previous

    def path(self, state_id: str) -> list[str]:
        """Return the ids of all states from the first one to this one."""
        found = []
        while state_id:
            found.append(state_id)
            state_id = self._commits[state_id].previous
        return found[::-1]

    def replay(self, state_id: str, strategy: Strategy) -> float:
        """Return the relative difference to the weights of one process that trains the same samples.

        0 where the weights depend on more than who trained what between two agreements of all.
        """
        if (
            isinstance(strategy.exchange, ServerOptions)
            or strategy.beside is not None
            or strategy.schedule.fragments != 1
            or strategy.landing != Replace()
        ):
            return 0.0
        root, *steps = (self._commits[p] for p in self.path(state_id))
        apply = self._whole_batches if strategy.signal == "gradient" else self._windows
        weights = apply(root.weights.clone(), steps, strategy)
        found = self._commits[state_id].weights
        return float((found - weights).abs().max() / weights.abs().max())

    def _whole_batches(self, weights: Tensor, steps: list[Commit], strategy: Strategy) -> Tensor:
        momentum = torch.zeros_like(weights)
        for step in steps:
            positions = [sample for part in step.parts for sample in positions_in(part.ranges)]
            momentum.mul_(MOMENTUM).add_(self._job.gradient(weights, positions))
            weights.add_(momentum, alpha=-RATE)
        return weights

    def _windows(self, weights: Tensor, steps: list[Commit], strategy: Strategy) -> Tensor:
        """Train each agent's window from the same weights, then take the outer step of each piece of the model."""
        states: dict[int, CodecState] = {}
        for step in steps:
            after = weights.clone()
            for piece in step.pieces:
                uids, span = sorted({part.uid for part in piece.parts}), slice(piece.start, piece.stop)
                drifts = [(weights - self._trained(weights.clone(), uid, piece.parts))[span] for uid in uids]
                move = torch.stack(drifts).mean(0) if drifts else torch.zeros_like(weights[span])
                state = states.setdefault(piece.start, strategy.outer.init(move))
                if not move.any() and (momentum := strategy.outer.momentum_of(state)) is not None:
                    momentum.zero_()  # (as for a frozen layer)
                if step.scheduled:
                    move, states[piece.start] = update_for(len(drifts), strategy.outer, move, state)
                after[span] -= move
            weights = after
        return weights

    def _trained(self, weights: Tensor, uid: int, parts: tuple[Part, ...]) -> Tensor:
        for part in parts:
            if part.uid == uid:
                weights.sub_(self._job.gradient(weights, positions_in(part.ranges)), alpha=RATE * part.share)
        return weights

    def check_samples(self, state_id: str) -> None:
        """Check that every sample was trained exactly once in each epoch."""
        times: dict[tuple[int, int], int] = {}
        for part in (part for p in self.path(state_id) for part in self._commits[p].parts):
            for sample in positions_in(part.ranges):
                times[part.epoch, sample] = times.get((part.epoch, sample), 0) + 1
        wanted = {(epoch, sample): 1 for epoch in range(self._job.epochs) for sample in range(self._job.samples)}
        if times != wanted:
            wrong = sorted(key for key in times.keys() | wanted.keys() if times.get(key) != wanted.get(key))
            epoch, sample = wrong[0]
            raise InvariantError(f"sample {sample} was trained {times.get((epoch, sample), 0)} times in epoch {epoch}")

    def _add(self, commit: Commit) -> str:
        digest = hashlib.blake2s(digest_size=12)
        digest.update(repr((commit.previous, commit.parts, commit.contributors)).encode())
        digest.update(commit.weights.numpy().tobytes())
        digest.update(commit.momentum.numpy().tobytes())
        state_id = digest.hexdigest()
        if commit.pieces or state_id not in self._commits:
            self._commits[state_id] = commit
        return state_id
