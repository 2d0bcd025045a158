"""What clients measure reaches the server, and the worst tenth is the worst."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch
from torch import nn

from stretto.errors import UsageError
from stretto.federated import Client, Spread, Stop, simulate
from stretto.federated.evaluation import Evaluation


def test_lists_tensors_and_dicts_become_named_numbers() -> None:
    results = {"recall": [0.5, 0.75], "loss": torch.ones(1), "n": np.int64(3), "by": {"cat": torch.tensor([1.0, 2.0])}}
    found = Evaluation.of(results, {"recall": True})
    assert found.metrics == {"recall[0]": 0.5, "recall[1]": 0.75, "loss": 1, "n": 3, "by[cat][0]": 1, "by[cat][1]": 2}
    assert found.higher_is_better == {"recall[0]": True, "recall[1]": True}


def test_a_result_that_is_no_number_is_named() -> None:
    with pytest.raises(UsageError, match="the result 'site' of an evaluation is a str"):
        Evaluation.of({"site": "north"})
    with pytest.raises(UsageError, match="return a dict"):
        Evaluation.of(0.5)


@pytest.mark.parametrize(
    ("name", "worst"), [("mse", 3), ("val_nll", 3), ("error_rate", 3), ("F1", 1), ("AUC", 1), ("lossless_accuracy", 1)]
)
def test_a_well_known_name_tells_which_end_is_worse(name: str, worst: float) -> None:
    assert Spread.of(name, [2, 1, 3]).worst_tenth == worst


def test_no_end_of_an_unknown_metric_is_called_the_worst() -> None:
    spread = Spread.of("distance", range(20))
    assert math.isnan(spread.worst_tenth) and str(spread) == "9.5 (lowest tenth 0.5, highest 18.5)"


@pytest.mark.parametrize("processes", [1, 2])
def test_all_simulated_clients_evaluate_the_final_weights_of_a_training_that_is_stopped(processes: int) -> None:
    def train(client: Client, number: int) -> None:
        model = nn.Linear(1, 1, bias=False)
        _, optimizer = client.prepare(model, torch.optim.SGD(model.parameters(), 1.0))
        options = {"evaluate": lambda: {"gap": [model.weight + number]}, "higher_is_better": {"gap": False}}
        for x in client.local(torch.ones(1, 1), **options):
            (-model(x)).sum().backward()
            optimizer.step()

    history = simulate(
        train,
        3,
        "fedavg(1)",
        init={"weight": torch.full((1, 1), 10.0)},
        test=lambda weights: Stop() if weights["weight"] >= 12 else None,
        final_evaluation=True,
        processes=processes,
    ).history
    assert len(history) == 2 and history[-1].final_clients == 3
    assert (history[-1].final["gap[0]"].mean, history[-1].final["gap[0]"].worst_tenth) == (13, 14)


@pytest.mark.parametrize("name", ["loss_iou", "loss[dice]", "neg_log_loss"])
def test_a_name_that_points_both_ways_has_no_worst_end(name: str) -> None:
    assert math.isnan(Spread.of(name, [2, 1, 3]).worst_tenth)


def test_updates_that_fedbuff_no_longer_needs_are_not_taken_for_final_evaluations() -> None:
    def train(client: Client, number: int) -> None:
        model = nn.ParameterList([torch.zeros(1)])
        _, optimizer = client.prepare(model, torch.optim.SGD(model.parameters(), 1.0))
        for x in client.local(torch.ones(1), evaluate=lambda: {"weight": model[0].item()}):
            model[0].grad = -x
            optimizer.step()

    result = simulate(train, 4, "fedbuff(4, size=1)", 2, processes=1, final_evaluation=True)
    last = result.history[-1]
    assert (last.final_clients, last.final["weight"].mean) == (4, result.weights["0"].item())
