"""On data split by class SCAFFOLD learns faster than FedAvg, and this faster than FedProx, as the paper reports."""

from __future__ import annotations

from statistics import fmean

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from stretto.federated import Client, simulate, splits
from stretto.workloads import digits

CLIENTS, CHOSEN, EPOCHS, ROUNDS = 20, 4, 10, 20


def accuracy(strategy: str, seed: int) -> float:
    """Return the mean test accuracy over all rounds of a logistic regression; each client has two of ten classes."""
    (x, y), (test_x, test_y) = digits.load().train, digits.load().test
    parts = splits.by_class(y, CLIENTS, seed=seed)

    def train(client: Client, number: int) -> None:
        model = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        client.prepare(model, optimizer)
        for inputs, labels in client.local((x[parts[number]], y[parts[number]]), 16):
            F.cross_entropy(model(inputs), labels).backward()
            optimizer.step()
            optimizer.zero_grad()

    def test(weights: dict[str, Tensor]) -> dict[str, float]:
        outputs = test_x.flatten(1) @ weights["1.weight"].T + weights["1.bias"]
        return {"accuracy": (outputs.argmax(1) == test_y).float().mean().item()}

    history = simulate(train, CLIENTS, strategy, ROUNDS, test=test, seed=seed, processes=1).history
    return fmean(result.test["accuracy"] for result in history)


@pytest.mark.proof
def test_scaffold_fedavg_and_fedprox_come_in_this_order_on_data_split_by_class() -> None:
    """Karimireddy et al., 2020 (arXiv 1910.06378), table 3: logistic regression, many local steps, ``mu=1``."""
    scaffold, fedavg, fedprox = (
        fmean(accuracy(f"{name}({CHOSEN}, epochs={EPOCHS}{more})", seed) for seed in range(3))
        for name, more in (("scaffold", ""), ("fedavg", ""), ("fedprox", ", mu=1"))
    )
    assert scaffold > fedavg + 0.05 > fedprox + 0.1, (scaffold, fedavg, fedprox)
