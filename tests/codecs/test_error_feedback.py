"""Error feedback: codec errors are sent later, so that training converges as without compression."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest
import torch
from contracts.coding import alone, bucket, copied, exchange, filled, norm, same
from torch import Tensor

from stretto.codecs import Feedback, Identity, PerLayer, Sign, TopK
from stretto.core import Codec, ParameterInfo, TensorInfo
from stretto.core.registry import parse
from stretto.errors import NonFinite, UsageError

AGENTS, ROWS, COLUMNS = 4, 6, 5
LIKE = TensorInfo((ROWS * COLUMNS,), torch.float32, (ParameterInfo("weight", (ROWS, COLUMNS)),))
STEP = 0.05


class LeastSquares:
    """A convex problem that differs between agents, so no agent's own gradient is zero at the common optimum."""

    def __init__(self) -> None:
        generator = torch.Generator().manual_seed(0)
        n = LIKE.numel
        mixing = torch.randn(AGENTS, n, n, generator=generator, dtype=torch.float64) / math.sqrt(n)
        self.curves = mixing @ mixing.mT / 2 + torch.eye(n, dtype=torch.float64)
        self.targets = torch.randn(AGENTS, n, generator=generator, dtype=torch.float64)
        pull = (self.curves @ self.targets[:, :, None]).sum(0)[:, 0]
        self.best = torch.linalg.solve(self.curves.sum(0), pull)

    def gradients(self, at: Tensor) -> list[Tensor]:
        return [(c @ (at - t)).float() for c, t in zip(self.curves, self.targets, strict=True)]

    def distance(self, at: Tensor) -> float:
        return norm(at - self.best) / norm(self.best)


def descend(codec: Codec, steps: int) -> tuple[float, float]:
    """Run gradient descent with a constant step size.

    Return the relative distance to the optimum of the last iterate, and of the mean of the second half.

    Means are computed as along a ring: payloads are summed on the way, or the owner of a part encodes the mean again.
    """
    likes = [replace(LIKE, local_seed=rank) for rank in range(AGENTS)]
    problem, states, owner = LeastSquares(), [codec.init(like) for like in likes], codec.init(LIKE)
    at, path = torch.zeros_like(problem.best), []
    for _ in range(steps):
        round_ = exchange(codec, problem.gradients(at), likes, states)
        states, mean = round_.states, torch.stack(round_.decoded).mean(0)
        if not codec.summable:
            again = alone(codec, mean, LIKE, owner)
            (mean,), (owner,) = again.decoded, again.states
        at = at - STEP * mean.double()
        path.append(at)
    return problem.distance(at), problem.distance(torch.stack(path[steps // 2 :]).mean(0))


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("text", ["topk(0.1)", "sign", "int2", "topk(0.2)+int4", "dct_topk(0.1)", "threshold(0.3)"])
def test_gradient_descent_reaches_the_optimum_only_with_feedback(text: str) -> None:
    """With a constant step size the iterates circle around the optimum, at a distance that depends on the residual; so
    their mean is tested.
    """
    _, without = descend(parse(text, "codec"), 60)
    _, with_ = descend(parse(f"feedback({text})", "codec"), 200)
    assert without > 0.3
    assert with_ < 2e-2


@pytest.mark.proof
@pytest.mark.slow
@pytest.mark.parametrize("text", ["lowrank(1)", "randomk(0.2, scaled=false)"])
def test_with_feedback_around_a_summable_codec_the_last_iterate_reaches_the_optimum(text: str) -> None:
    last, _ = descend(parse(f"feedback({text})", "codec"), 300)
    assert last < 1e-5


@pytest.mark.parametrize("text", ["topk(0.02)", "sign", "int2", "int8", "randomk(0.1, scaled=false)", "lowrank(1)"])
def test_everything_is_either_sent_or_in_the_residual(text: str) -> None:
    codec = Feedback(parse(text, "codec"))
    likes = [bucket(seed=1, own=own) for own in range(3)]
    states = [codec.init(like) for like in likes]
    given, sent = (torch.zeros(likes[0].numel, dtype=torch.float64) for _ in range(2))
    for step in range(5):
        xs = [filled(likes[0].shape, "normal", torch.float32, 10 * step + i) for i in range(3)]
        round_ = exchange(codec, xs, likes, states)
        states = round_.states
        given += torch.stack(xs).double().mean(0)
        sent += torch.stack(round_.decoded).double().mean(0)
    kept = (
        torch.stack([codec.residual(like, state) for like, state in zip(likes, states, strict=True)]).double().mean(0)
    )
    assert norm(kept) > 1e-3 * norm(given)
    assert norm(given - sent - kept) <= 1e-5 * norm(given)


def test_the_residual_is_multiplied_by_the_decay() -> None:
    codec, like = Feedback(TopK(0.25), decay=0.5), TensorInfo((4,), torch.float32)
    first = alone(codec, torch.tensor([4.0, 2.0, 0.0, 0.0]), like)
    assert codec.residual(like, first.states[0]).tolist() == [0, 1, 0, 0]
    second = alone(codec, torch.zeros(4), like, first.states[0])
    assert second.decoded[0].tolist() == [0, 1, 0, 0]


@pytest.mark.parametrize("text", ["topk(0.02)", "topk(0.1)+int2", "sign", "dct_topk(0.1)", "lowrank(1)"])
def test_the_residual_decays_in_every_round(text: str) -> None:
    """``residual()`` returns what the next round would add, including the decay, so that it can be moved elsewhere as
    it is.
    """
    codec, like = Feedback(parse(text, "codec"), decay=0.8), bucket(seed=1)
    state, owed = codec.init(like), torch.zeros(like.numel, dtype=torch.float64)
    for step in range(5):
        x = filled(like.shape, "normal", torch.float32, step)
        round_ = alone(codec, x, like, state)
        state = round_.states[0]
        owed = 0.8 * (owed + x.double() - round_.decoded[0].double())
        assert norm(codec.residual(like, state) - owed) <= 1e-5 * norm(owed)


@pytest.mark.parametrize("text", ["topk(0.02)", "topk(0.1)+int2", "sign", "dct_topk(0.1)"])
def test_adding_the_residual_to_the_next_tensor_gives_the_same_payload(text: str) -> None:
    """After a change of the membership, the codec starts without a residual, and the old one is added to the next
    tensor.
    """
    codec, like = Feedback(parse(text, "codec"), decay=0.95), bucket(seed=1)
    first, then = (filled(like.shape, "normal", torch.float32, step) for step in range(2))
    state = alone(codec, first, like).states[0]
    stayed = alone(codec, then, like, state)
    moved = alone(codec, then + codec.residual(like, state), like)
    torch.testing.assert_close(moved.decoded[0], stayed.decoded[0])
    torch.testing.assert_close(codec.residual(like, moved.states[0]), codec.residual(like, stayed.states[0]))


def test_with_a_decay_the_residual_is_a_momentum() -> None:
    """The largest elements of the momentum are sent and subtracted from it, as in DeMo and SparseLoCo."""
    codec, like = Feedback(TopK(0.05), decay=0.9), TensorInfo((100,), torch.float32)
    state, momentum, x = codec.init(like), torch.zeros(100), filled((100,), "normal", torch.float32, 0)
    for _ in range(6):
        momentum = 0.9 * momentum + x
        round_ = alone(codec, x, like, state)
        state, sent = round_.states[0], round_.decoded[0]
        torch.testing.assert_close(sent, momentum * (sent != 0))
        assert int((sent != 0).sum()) == 5
        momentum = momentum - sent


def test_an_allowed_infinity_does_not_change_the_residual() -> None:
    codec, like = Feedback(TopK(0.1, nonfinite="pass")), bucket()
    before = alone(codec, filled(like.shape, "normal", torch.float32, 0), like).states[0]
    x = filled(like.shape, "normal", torch.float32, 1)
    x[7] = math.inf
    bad = alone(codec, x, like, before)
    assert bad.decoded[0][7] == math.inf
    assert same(bad.states[0]["residual"], before["residual"])


def test_an_error_does_not_change_the_state() -> None:
    codec, like = Feedback(TopK(0.1)), bucket()
    before = alone(codec, filled(like.shape, "normal", torch.float32, 0), like).states[0]
    kept = copied(before)
    with pytest.raises(NonFinite, match="body"):
        codec.encode(torch.full(like.shape, math.nan).index_fill_(0, torch.arange(320), 0.0), like, before)
    assert same(before, kept)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("feedback(ternary)", "it is unbiased and needs no feedback"),
        ("feedback(randomk(0.1))", "randomk"),
        ("feedback(int4(stochastic=true))", "int4"),
        ("feedback(identity)", "loses nothing"),
        ("feedback(feedback(sign))", "use it alone"),
        ("feedback(sign, decay=0)", "above 0 and at most 1"),
        ("feedback(sign, decay=1.5)", "above 0 and at most 1"),
        ("feedback(3)", "3 is not a codec"),
    ],
)
def test_feedback_around_unsuitable_codecs_raises_a_usage_error(text: str, words: str) -> None:
    with pytest.raises(UsageError, match=words):
        parse(text, "codec")


def test_feedback_around_per_layer_applies_to_each_lossy_codec() -> None:
    like = bucket()
    groups = Feedback(PerLayer({"biases": "identity"}, rest="sign"), decay=0.9).groups(like)
    assert {codec for codec, _ in groups} == {Identity(), Feedback(Sign(), decay=0.9)}
