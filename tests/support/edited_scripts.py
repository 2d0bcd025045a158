"""Random scripts that write, freeze, evaluate and save weights between local steps, and what they should compute.

The reference knows nothing of buckets, samples of weights, or requests. It has each rank's weights, and the rule.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import pytest
import torch
from torch import Tensor, nn

from stretto.core.registry import parse
from stretto.core.strategy import steps_between
from stretto.strategies.outer_step import update_for

STEPS, RATE = 22, 0.1
SIZES = (80, 5000, 3)
"""A parameter that is compared whole, one of which a sample is compared, and a small one."""


RECOMMENDED = "diloco(4, outer=adaptive, codec=int4)"
REPEATABLE = [
    RECOMMENDED, "diloco(4, codec=feedback(sign))", "diloco(4, outer=isotropic, codec=int4)", "sparse_loco(4, 0.1)",
    "streaming_diloco(6, 3, 1, codec=int4)", "eager_diloco(3, codec=int4)", "easgd(3)", "post_local_sgd(3, 2)",
    "gossip_sgd(settle=4, codec=int4)", "noloco(2, settle=4)", "push_sum(settle=4)", "hierarchical_local_sgd(2, 4)",
]  # fmt: skip
ALL = [*REPEATABLE, "async_easgd(2, settle=4)", "async_gossip(settle=4)", "decoupled_diloco(2, settle=4)"]


def first_and_proofs(cases):
    """Let CI run the first case only."""
    cases = [case if isinstance(case, tuple) else (case,) for case in cases]
    return [pytest.param(*case, marks=[pytest.mark.proof] * bool(index)) for index, case in enumerate(cases)]


class Action(NamedTuple):
    """What a script does after a step.

    Attributes:
        writers: the ranks that write these ``parameters``.
        same: whether they write the same values.
        look: "", "evaluate" or "save", after the writing.
        restores: whether they then put their weights back.
        freezes: the parameter that all ranks freeze, if any.
        meets: whether all agents call ``agent.mean()``.
    """

    writers: tuple[int, ...] = ()
    parameters: tuple[int, ...] = ()
    same: bool = False
    look: str = ""
    restores: bool = False
    freezes: int | None = None
    meets: bool = False


def draw_strategy(seed: int) -> tuple[str, int]:
    """Return a strategy that :class:`Reference` knows, and a number of ranks."""
    rng, texts = random.Random(seed), ["diloco({}, outer=adaptive)", "diloco({})", "local_sgd({})"]
    return texts[seed % 3].format(rng.randint(1, 6)), rng.choice([2, 2, 3])


def draw_script(seed: int, size: int) -> dict[int, Action]:
    """Return actions by their step. At most two edits are trained on, since a third one may look periodic."""
    rng, everyone = random.Random(seed), tuple(range(size))
    kinds = rng.sample([*rng.choices(["load", "load", "edit"], k=2), "swap", "swap", "look", "look", "freeze"], 6)
    script = {}
    for step, kind in zip(rng.sample(range(1, STEPS), len(kinds)), kinds, strict=True):
        parameters = rng.choice([(0, 1, 2), (0, 1, 2), (0,), (1, 2)])
        writers, look = rng.choice([(0,), (0,), (size - 1,), everyone]), rng.choice(["evaluate", "save"])
        script[step] = {
            "load": Action(everyone, parameters, True, rng.choice(["", look])),
            "edit": Action(writers, parameters, False, rng.choice(["", look])),
            "swap": Action(writers, parameters, False, look, True),
            "look": Action(look=look),
            "freeze": Action(freezes=rng.randrange(2)),
        }[kind]
    return script


def values(*key: int) -> list[Tensor]:
    generator = torch.Generator().manual_seed(hash(key) % 2**32)
    return [torch.randn(size, generator=generator, dtype=torch.float64) for size in SIZES]


def written(action: Action, step: int, rank: int) -> dict[int, Tensor]:
    found = values(1, step, 0 if action.same else 1 + rank)
    return {index: 3 * found[index] for index in action.parameters if rank in action.writers}


class Model(nn.Module):
    """Each rank pulls the weights toward targets of its own."""

    def __init__(self) -> None:
        super().__init__()
        self.weights = nn.ParameterList(values(0))

    def forward(self, step: int, rank: int) -> Tensor:
        return sum(
            (p - target).square().sum() / 2 for p, target in zip(self.weights, values(2, step, rank), strict=True)
        )

    def flat(self) -> list[float]:
        return torch.cat([p.detach() for p in self.weights]).tolist()

    def act(self, action: Action, step: int, rank: int, look: Callable[[], Any]) -> Any:
        """Write, look and restore. Return the result of ``look()``, if any."""
        before, new = [p.detach().clone() for p in self.weights], written(action, step, rank)
        for index, x in new.items():
            self.weights[index].data.copy_(x)
        seen = look() if action.look else None
        for index in new if action.restores else ():
            self.weights[index].data.copy_(before[index])
        return seen


def train_with_agent(
    agent: Any, strategy: str, script: dict[int, Action], place: str = "", steps: int | None = None
) -> dict[int, list[float]]:
    """Run the script, or this number of its steps. Return the weights that it has seen, by step."""
    model, seen = Model(), {}
    optimizer = torch.optim.SGD(model.parameters(), RATE)
    agent.prepare(model, optimizer, strategy=strategy)
    loader = agent.shard(torch.arange(STEPS * agent.size), 1)
    if place:
        agent.checkpoint(place, every=1000.0)
    for _ in itertools.islice(loader, steps):
        step = loader.batches_drawn
        model(step, agent.rank).backward()
        optimizer.step()
        optimizer.zero_grad()
        action = script.get(step, Action(look="save" if step == STEPS else ""))
        seen[step] = model.act(action, step, agent.rank, lambda: (agent.synchronize(), model.flat())[1])
        if action.meets:
            agent.mean(0.0)
        if action.freezes is not None:
            model.weights[action.freezes].requires_grad_(False)
    return {step: weights for step, weights in seen.items() if weights is not None}


class Reference:
    """All ranks of a strategy whose exchanges are full synchronizations, without a codec.

    Args:
        late: whether a step ends at the next forward pass, as in a DDP script, and not in ``optimizer.step()``.
        buckets: consecutive parameters that share a state of the outer optimizer.
    """

    def __init__(
        self, strategy: str, size: int, *, late: bool, buckets: Sequence[Sequence[int]] = ((0, 1, 2),)
    ) -> None:
        parsed = parse(strategy, "strategy")
        self._outer, self._every, self._late = parsed.outer, steps_between(parsed.schedule), late
        self._shared, self._buckets, self._states = torch.cat(values(0)), buckets, [None] * len(buckets)
        self._own = [self._shared.clone() for _ in range(size)]
        self._loaded, self._is_edited = set[int](), False
        self._frozen = set[int]()
        self._step = self._ended = 0
        self._is_synchronized = True

    def run(self, script: dict[int, Action]) -> list[dict[int, list[float]]]:
        """Return the weights that each rank sees, by step."""
        seen: list[dict[int, list[float]]] = [{} for _ in self._own]
        for self._step in range(1, STEPS + 1):
            self._train()
            if not self._late:
                self._end_steps()
            action = script.get(self._step, Action(look="save" if self._step == STEPS else ""))
            before = [x.clone() for x in self._own], self._is_edited
            self._write(action)
            ends_step = not action.look or self._look(action)
            for of_rank, weights in zip(seen, self._own, strict=True):
                of_rank.update({self._step: weights.tolist()} if action.look else {})
            if action.restores:
                self._own, self._is_edited = before
            if ends_step:
                self._end_steps()
        return seen

    def _train(self) -> None:
        self._is_synchronized = False
        for rank, weights in enumerate(self._own):
            for index, (x, target) in enumerate(zip(weights.split(SIZES), values(2, self._step, rank), strict=True)):
                x.sub_(x - target, alpha=RATE * (index not in self._frozen))

    def _write(self, action: Action) -> None:
        self._frozen |= {action.freezes} - {None}
        for rank, weights in enumerate(self._own):
            for index, x in written(action, self._step, rank).items():
                weights.split(SIZES)[index].copy_(x)
                self._is_edited = True
        self._loaded |= set(action.parameters if action.same else ())

    def _look(self, action: Action) -> bool:
        """Synchronize unless the script has written weights that differ. Return whether the step is still to end."""
        if action.writers and not action.same:
            return True
        if not self._late or any(not torch.equal(x, self._own[0]) for x in self._own):
            self._end_steps()
            if not self._is_synchronized:
                self._exchange(scheduled=False)
        return False

    def _end_steps(self) -> None:
        while self._ended < self._step:
            self._ended, self._is_synchronized = self._ended + 1, False
            if self._ended % self._every == 0:
                self._exchange(scheduled=True)

    def _exchange(self, *, scheduled: bool) -> None:
        changes = torch.stack([self._shared - x for x in self._own]).split(SIZES, 1)
        loaded, moves = self._loaded, []
        for number, bucket in enumerate(self._buckets):
            move = torch.cat([changes[index].mean(0) for index in bucket])
            self._drop_momentum(number, {index for index in bucket if not changes[index].any()})
            if scheduled and not self._is_edited:
                move, self._states[number] = update_for(len(self._own), self._outer, move, self._states[number])
            self._drop_momentum(number, loaded)
            self._states[number] = None if loaded.issuperset(bucket) else self._states[number]
            moves.append(move)
        self._shared = self._shared - torch.cat(moves)
        self._own, self._loaded, self._is_edited = [self._shared.clone() for _ in self._own], set(), False
        self._is_synchronized = True

    def _drop_momentum(self, number: int, parameters: set[int]) -> None:
        bucket, momentum = self._buckets[number], self._outer.momentum_of(self._states[number])
        for position, index in enumerate(bucket):
            if momentum is not None and index in parameters:
                momentum.split([SIZES[i] for i in bucket])[position].zero_()


def assert_same_weights(found: dict[Any, Any], expected: dict[int, list[float]], script: dict[int, Action]) -> None:
    for step, weights in sorted(found.items()):
        error = (torch.tensor(weights, dtype=torch.float64) - torch.tensor(expected[step], dtype=torch.float64)).abs()
        assert error.max() < 1e-9, f"after step {step} of {dict(sorted(script.items()))}"
