"""The server gets the sum of the clients' updates, also if some leave, and never a single update."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor

pytest.importorskip("Crypto")

from stretto.errors import ProtocolError
from stretto.federated.secure_sum import Summand, add_securely

NAMES = list("abcde")


def add(
    vectors: dict[str, Tensor], gone_before: dict[str, str], min_clients: int = 3
) -> tuple[Tensor, dict[str, Tensor]]:
    """Run all steps. ``gone_before``: the step before which clients leave. Returns the sum and the masked vectors."""
    clients = {name: Summand(name, vector) for name, vector in vectors.items()}

    masked: dict[str, Tensor] = {}

    def ask(step: str, requests: dict[str, Any]) -> dict[str, Any]:
        order = ["keys", "shares", "masked", "unmask"]
        stay = [
            n for n in requests if order.index(gone_before.get(n, "unmask")) > order.index(step) or n not in gone_before
        ]
        replies = {name: clients[name].answer(step, requests[name]) for name in stay}
        masked.update({name: reply["masked"] for name, reply in replies.items() if step == "masked"})
        return replies

    total, counted = add_securely(list(clients), ask, min_clients)
    return total, {name: masked[name] for name in counted}


@pytest.mark.parametrize("gone_before", [{}, {"b": "shares"}, {"b": "masked"}, {"b": "masked", "e": "unmask"}])
def test_the_sum_is_exact_whoever_leaves(gone_before: dict[str, str]) -> None:
    vectors = {name: torch.randn(50) * 10**i for i, name in enumerate(NAMES)}
    total, masked = add(vectors, gone_before)
    counted = [name for name in NAMES if gone_before.get(name, "unmask") == "unmask"]
    assert set(masked) == set(counted)
    assert torch.allclose(total, torch.stack([vectors[name].double() for name in counted]).sum(0), atol=1e-6)


def test_a_masked_update_looks_random() -> None:
    _, masked = add({name: torch.zeros(4000) for name in NAMES}, {})
    for x in masked.values():
        assert abs(x.double().mean().item()) < 2**63 * 0.05
        assert x.unique().numel() == 4000


def test_without_enough_clients_there_is_no_sum() -> None:
    vectors = {name: torch.ones(3) for name in NAMES}
    with pytest.raises(ProtocolError, match=r"would show it a single update|are needed"):
        add(vectors, {"a": "masked", "b": "masked", "c": "masked"})
    with pytest.raises(ProtocolError, match="fewer than three"):
        add({name: torch.ones(3) for name in "ab"}, {})


def test_no_sum_has_fewer_than_min_clients() -> None:
    with pytest.raises(ProtocolError, match="4 clients have sent their masked update, and 5 are needed"):
        add({name: torch.ones(3) for name in NAMES}, {"a": "masked"}, min_clients=5)


def test_clients_do_not_unmask_a_sum_of_two_whatever_the_server_wants() -> None:
    with pytest.raises(ProtocolError, match="would show it a single update"):
        add({name: torch.ones(3) for name in "abc"}, {"a": "masked"}, min_clients=2)


def test_more_than_half_of_the_clients_must_stay_to_the_end() -> None:
    vectors = {name: torch.ones(3) for name in "abcdef"}
    assert add(vectors, dict.fromkeys("ab", "unmask"))[0].tolist() == [6, 6, 6]
    with pytest.raises(ProtocolError, match="3 clients have stayed to the end, and 4 are needed"):
        add(vectors, dict.fromkeys("abc", "unmask"))


def test_a_client_takes_each_step_once() -> None:
    clients = {name: Summand(name, torch.ones(3)) for name in "abc"}
    keys = {name: client.answer("keys", {})["keys"] for name, client in clients.items()}
    shares = {name: client.answer("shares", {"keys": keys})["shares"] for name, client in clients.items()}
    clients["a"].answer("masked", {"shares": {sender: own["a"] for sender, own in shares.items()}})
    with pytest.raises(ProtocolError, match="'masked' out of turn"):  # (the difference would show a mask)
        clients["a"].answer("masked", {"shares": {sender: shares[sender]["a"] for sender in "ab"}})
    clients["a"].answer("unmask", {"present": ["a", "b", "c"], "left": []})
    with pytest.raises(ProtocolError, match="single update"):
        clients["a"].answer("unmask", {"present": ["a", "b"], "left": ["c"]})


def test_what_would_overflow_is_refused() -> None:
    with pytest.raises(ProtocolError, match="too large for a secure sum"):
        add({name: torch.full((3,), 2e11) for name in NAMES}, {})
