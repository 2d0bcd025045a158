"""Every combination of strategy, aggregation and noise keeps its bound on one client's influence, or is refused."""

from __future__ import annotations

import itertools

import pytest
import torch
from torch import Tensor

from stretto.core.registry import parse
from stretto.errors import UsageError
from stretto.federated import FederatedStrategy
from stretto.federated.accounts import ClientAccount
from stretto.federated.layout import Entry, Layout
from stretto.federated.ledger import Ledger
from stretto.federated.messages import decode_update
from stretto.federated.outbox import Outbox
from stretto.federated.randomness import Randomness
from stretto.federated.rounds import Federation
from stretto.federated.updates import Update

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("privacy"), pytest.mark.usefixtures("opacus")]

CLIENTS, USUAL, CLIP = 6, 0.01, 0.1
STRATEGIES = ("fedavg", "fedavgm", "fedprox", "fedadam", "fedyogi", "fedadagrad", "scaffold", "fednova", "fedbuff")
BOUNDS = {
    "mean": None,
    "median": 1e-6,
    "trimmed_mean(0.1)": 1e-6,
    "krum(1, keep=5)": 1e-6,
    f"clipped({CLIP})": CLIP,
    f"clipped({CLIP}, median)": 1e-6,
    f"private_mean(1e-6, {CLIP})": CLIP / CLIENTS,
}
"""How far one client may move the combined update, beyond what the others send."""
LAYOUT = Layout(
    (Entry(("w",), "float32", (1,)),), tuple(Entry((f"running_{x}",), "float32", (1,)) for x in ("mean", "var"))
)


def combined_update(strategy: FederatedStrategy, extreme: Update, monkeypatch: pytest.MonkeyPatch) -> Tensor:
    """Return the first step without the server's optimizer. Client 0 is so fast that it answers whenever it can."""
    monkeypatch.setattr(type(strategy), "step", FederatedStrategy.step)
    before, usual = torch.tensor([0.0, 0.0, 1.0]), Update(round=1, change=torch.tensor([USUAL, 0, 0]), samples=1)
    server = Federation(strategy, 1, min_available=CLIENTS)
    for number in range(CLIENTS):
        server.add(str(number), LAYOUT, 0.0, before)
    outbox = Outbox("", strategy, LAYOUT, ClientAccount(Ledger()), randomness=Randomness.seeded(0))
    waiting: list[str] = []
    while not server.is_over:
        name, *waiting = sorted([*waiting, *(name for name, _ in server.take_tasks())])
        message, _ = outbox.update(extreme if name == "0" else usual, 0, None)
        server.receive(name, decode_update(message, strategy.codec, LAYOUT), 0.0)
    return server.weights - before


@pytest.mark.sampled(3, among="fedprox|fednova|fedbuff")
@pytest.mark.parametrize("name", STRATEGIES)
def test_one_extreme_client_stays_within_the_bound(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    refused = []
    for (rule, bound), noise in itertools.product(BOUNDS.items(), ("none", f"gaussian(1e-6, {CLIP})")):
        size = f", size={CLIENTS}" * (name == "fedbuff")
        try:
            strategy = parse(f"{name}({CLIENTS}{size}, aggregation={rule}, noise={noise})", "federated")
        except UsageError:
            refused.append(rule)
            continue
        if bound is None and noise == "none":
            continue  # (the plain mean promises no bound)
        # Each update that a client clips itself has its share. With fedbuff's mean a fast client may send all of them.
        limit = bound or (CLIP if name == "fedbuff" else CLIP / CLIENTS)
        for value, samples, steps in ((1e3, 1, 1), (-1e30, 1e12, 1e9), (USUAL, 1e12, 1e9), (1e3, 1e12, 0)):
            extreme = Update(round=1, change=torch.tensor([value, value, 0]), samples=samples, steps=steps)
            step = combined_update(strategy, extreme, monkeypatch)
            assert step.norm() <= (USUAL + limit) * 1.02, (strategy, extreme)
    expected = {"scaffold": 2 * len(BOUNDS) - 1, "fednova": 2 * len(BOUNDS) - 1, "fedbuff": 2}
    assert len(refused) == expected.get(name, 0)
