"""The results of each round, and how evenly the clients profit."""

from __future__ import annotations

import math
from collections import UserDict
from collections.abc import Sequence
from statistics import fmean, pstdev

import msgspec

from stretto.federated.evaluation import Evaluation, usual_direction


class Stop(UserDict[str, float]):
    """Results of a ``test`` function that end the training after this round: ``return Stop(accuracy=accuracy)``."""


class Spread(msgspec.Struct, frozen=True):
    """One metric over the clients of a round.

    Attributes:
        mean: the mean over clients.
        worst_tenth: ``lowest_tenth`` or ``highest_tenth``, whichever is worse; NaN if that is not known.
        deviation: the standard deviation over clients.
        lowest_tenth, highest_tenth: the mean over the tenth of the clients at either end, which is at least one client.
    """

    mean: float
    worst_tenth: float
    deviation: float
    lowest_tenth: float = math.nan
    highest_tenth: float = math.nan

    @classmethod
    def of(cls, name: str, values: Sequence[float], higher_is_better: bool | None = None) -> Spread:
        """Compute these of a metric. Without ``higher_is_better``, only a well-known name tells which end is worse."""
        ordered, count = sorted(values), max(1, len(values) // 10)
        lowest, highest = fmean(ordered[:count]), fmean(ordered[-count:])
        direction = usual_direction(name) if higher_is_better is None else higher_is_better
        worst = math.nan if direction is None else lowest if direction else highest
        return cls(fmean(values), worst, pstdev(values), lowest, highest)

    def __str__(self) -> str:
        if math.isnan(self.worst_tenth):
            return f"{self.mean:.4g} (lowest tenth {self.lowest_tenth:.4g}, highest {self.highest_tenth:.4g})"
        return f"{self.mean:.4g} (worst tenth {self.worst_tenth:.4g})"


class Round(msgspec.Struct, frozen=True, kw_only=True):
    """One round.

    Attributes:
        number: from 1.
        seconds: how long it took.
        clients: how many updates were used.
        population: how many clients had ever been there.
        lost: how many clients left, or were late.
        refused: how many updates could not be used, for example because of NaN.
        samples: the sum of the clients' weights in the mean, which are usually their numbers of samples.
        bytes_down, bytes_up: what the server has sent and received.
        metrics: the results of the clients' own evaluations of the weights at the start of this round.
        test: the results of the server's evaluation after this round.
        rate: the probability with which a client that was there has been asked to train.
        epsilon: the most that a client has spent of its privacy since the first round; None without differential
            privacy.
        final: in the last round, the results of the clients' evaluations of the final weights, if they were asked.
        final_clients: how many clients have sent such results.
    """

    number: int
    seconds: float = 0.0
    clients: int = 0
    population: int = 0
    lost: int = 0
    refused: int = 0
    samples: int = 0
    bytes_down: int = 0
    bytes_up: int = 0
    metrics: dict[str, Spread] = {}
    test: dict[str, float] = {}
    rate: float = 1.0
    epsilon: float | None = None
    final: dict[str, Spread] = {}
    final_clients: int = 0

    def __str__(self) -> str:
        numbers = [f"{name} {value:.4g}" for name, value in self.test.items()]
        numbers += [f"{name} {spread}" for name, spread in self.metrics.items()]
        numbers += [f"{count} {what}" for what, count in (("lost", self.lost), ("refused", self.refused)) if count]
        numbers += [f"epsilon {self.epsilon:.3g}"] if self.epsilon is not None else []
        clients = f"{self.clients} client{'s' * (self.clients != 1)}"
        return f"round {self.number}: {', '.join([clients, f'{self.seconds:.1f} s', *numbers])}"


def with_final_evaluation(result: Round, evaluations: Sequence[Evaluation]) -> Round:
    """Return the last round with the clients' evaluations of the final weights."""
    count = sum(bool(evaluation.metrics) for evaluation in evaluations)
    return msgspec.structs.replace(result, final=spread_by_metric(evaluations), final_clients=count)


def spread_by_metric(evaluations: Sequence[Evaluation]) -> dict[str, Spread]:
    """Return the spread of each metric over the clients that have reported it.

    If clients disagree on the direction of a metric, none of them is followed.
    """
    values: dict[str, list[float]] = {}
    for evaluation in evaluations:
        for name, value in evaluation.metrics.items():
            values.setdefault(name, []).append(value)

    def direction(name: str) -> bool | None:
        stated = {one.higher_is_better[name] for one in evaluations if name in one.higher_is_better}
        return stated.pop() if len(stated) == 1 else None

    return {name: Spread.of(name, found, direction(name)) for name, found in values.items()}
