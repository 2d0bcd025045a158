"""Divides the batches of an evaluation of ``Trainer``.

Each machine still runs the whole loop, in its order, and computes the metrics. But its ``prediction_step`` returns what
any machine has computed. The machines work in turns, each of which ends with a gather:

1. All compute the first batch. They tell what they evaluate, how long that took, and how large the result is.
2. If all evaluate the same, they divide the batches that nobody has sent yet. This repeats until none is left.

So the batches of a lost machine come up again in the next turn. All decisions follow from what was gathered, and are
equal on all machines and ranks.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from ...calls.effects import find_changes, list_values
from ...data.digests import digest, length_of, split_digest
from ...data.lazy_batches import LazyBatch
from ...data.lazy_loading import Deferral
from ...encoding import Message, decode, encode
from ...intercept.patch import assigned, replaced
from ...messages.leader import EVALUATING
from ...shared.devices import wait_for
from ...shared.parts import fingerprint
from ..context import AdapterContext
from .callbacks import locate
from .predictions import Prediction, Predictor, find_obstacle

_LEAST_BATCHES: Final = 3
_FINGERPRINT_NUMEL: Final = 256
_TURN_BYTES: Final = 1 << 19
"""A machine sends about this much in a turn."""
_MAX_BATCH_BYTES: Final = 8 << 20
_FREE_BYTES: Final = 1 << 16
"""The time of a smaller message is that of the link's delay."""
# The bytes of all machines that a gather moves in a second, until one is timed. Small results risk little in a trial.
_HOPED_RATE: Final = 20e6
_SAFE_RATE: Final = 2e6


def divide_evaluation(
    context: AdapterContext, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any
) -> Any:
    """Replaces ``evaluation_loop``."""
    controller = context.controller
    loader = args[0] if args else kwargs.get("dataloader")
    has_shared_weights = controller.orders.may_save and (
        controller.all_reduce.is_enabled or not controller.syncs.is_due_before_save
    )
    has_others = controller.syncs.has_synced and not controller.training.is_alone
    if not (has_others and has_shared_weights) or context.options.data == "own":
        return original(trainer, *args, **kwargs)
    deferral = context.data.loading.prepare(loader, evaluates=True)
    obstacle = find_obstacle(trainer, is_prediction="Prediction" in (*args[1:2], kwargs.get("description")))
    if obstacle := obstacle or deferral.obstacle:
        _explain(context, obstacle)
    if obstacle or (length_of(loader) or 0) < _LEAST_BATCHES:
        return original(trainer, *args, **kwargs)
    evaluation = _Evaluation(context, trainer, loader, deferral)
    with (
        context.data.loading.deferring(deferral),
        replaced(trainer, prediction_step=evaluation.predict),
        assigned(trainer, "preprocess_logits_for_metrics", None),
    ):
        return original(trainer, *args, **kwargs)


def _explain(context: AdapterContext, reason: str) -> None:
    context.say_once(f"Each machine evaluates all batches, because {reason}.")


@dataclass(frozen=True, kw_only=True)
class EvaluationTurn(Message):
    """What one rank has done in a turn.

    Attributes:
        subject: a digest of its weights and its data.
        batches, seconds, nbytes: how many it has computed, in what time, and the size of their results.
        waited: the seconds of its previous gather.
        obstacle: why it cannot go on dividing.
    """

    subject: str
    batches: int
    seconds: float
    nbytes: int
    waited: float
    obstacle: str
    predictions: dict[int, Prediction]


class _Evaluation:
    """One evaluation, whose batches the machines divide."""

    def __init__(self, context: AdapterContext, trainer: Any, loader: Any, deferral: Deferral) -> None:
        self._context = context
        self._trainer = trainer
        self._loader = loader
        self._deferral = deferral
        self._predictor = Predictor(trainer)
        self._subject = ""
        self._position = 0
        self._known: dict[int, Prediction] = {}
        """The results that the loop has yet to get."""
        self._share: Sequence[int] | None = [0]
        """What this machine computes in the next turn; None once it evaluates alone."""
        self._turns = 0
        self._waited = 0.0
        self._gathered_bytes = 0
        self._rate = 0.0

    def predict(self, original: Callable[..., Any], model: Any, inputs: Any, /, *args: Any, **kwargs: Any) -> Any:
        def compute(number: int) -> Prediction:
            batches = self._deferral.batches
            # Accelerate drops the samples with which it has filled the last batch of several ranks.
            with assigned(self._loader, "end_of_dataloader", number == len(batches) - 1):
                found = self._predictor.compute(lambda: original(model, batches[number].load(), *args, **kwargs))
            batches[number].release()
            self._context.data.progress.on_evaluated_batch()
            return found

        if not isinstance(inputs, LazyBatch):
            return self._predictor.apply(self._predictor.compute(lambda: original(model, inputs, *args, **kwargs)))
        number = self._position
        while number not in self._known and self._share is not None:
            self._take_turn(self._share, compute)
        self._position += 1
        return self._predictor.apply(self._known.pop(number) if number in self._known else compute(number))

    def _take_turn(self, share: Sequence[int], compute: Callable[[int], Prediction]) -> None:
        self._prefetch(share)
        before = self._predictor.read_state()
        self._subject = self._subject or self._identify()
        begun = time.monotonic()
        own = {number: compute(number) for number in share}
        if self._trainer.args.device.type != "cpu":
            wait_for(self._trainer.args.device)
        self._known |= own
        sizes = [one.nbytes for one in own.values()]
        changed = find_changes(before, self._predictor.read_state())
        obstacle = f"{changed[0]} changes with each of them" if changed else ""
        if None in sizes:
            obstacle = "the model returns other objects than tensors"
        turn = EvaluationTurn(
            subject=self._subject,
            batches=len(own),
            predictions={number: one.encode() for number, one in own.items() if number and not obstacle},
            seconds=time.monotonic() - begun,
            nbytes=sum(filter(None, sizes)),
            waited=self._waited,
            obstacle=obstacle,
        )
        self._plan(self._gather(turn))

    def _prefetch(self, numbers: Sequence[int]) -> None:
        for number in numbers:
            self._deferral.batches[number].prefetch()

    def _identify(self) -> str:
        model = self._trainer.model
        batches = self._deferral.batches
        weights = [fingerprint(p, _FINGERPRINT_NUMEL) for p in model.parameters() if p.requires_grad]
        data = split_digest(self._loader.dataset), [batch.indices for batch in batches], list_values(batches[0].load())
        return digest(weights, data, getattr(self._trainer, "_gen_kwargs", None))

    def _gather(self, turn: EvaluationTurn) -> dict[int, list[EvaluationTurn]]:
        """Return the turns of all machines; none unless they evaluate the same."""
        self._turns += 1
        self._trainer.accelerator.state.wait_for_everyone()  # (the ranks must ask at about the same time)
        begun = time.monotonic()
        place = f"{EVALUATING} {locate(self._context, self._trainer.state)}, turn {self._turns}"
        parts = self._context.rank.leader.gather(place, encode(turn).decode())
        self._waited = time.monotonic() - begun
        found = {machine: [*map(decode, texts)] for machine, texts in sorted(parts.items())}
        if len({tuple(one.subject for one in ranks) for ranks in found.values()}) > 1:
            _explain(self._context, "their weights or their first batches differ, as with random masks")
            return {}
        return found

    def _plan(self, machines: dict[int, list[EvaluationTurn]]) -> None:
        args = self._trainer.args
        turns = [turn for ranks in machines.values() for turn in ranks]
        obstacle = next((turn.obstacle for turn in turns if turn.obstacle), "")
        for ranks in () if obstacle else machines.values():
            self._known |= {n: x.decode(args.device) for n, x in ranks[args.process_index].predictions.items()}
        if not obstacle:
            self._count_spared(machines)
        missing = [n for n in range(self._position, len(self._deferral.batches)) if n not in self._known]
        nbytes = sum(turn.nbytes for turn in turns) / max(1, sum(ranks[0].batches for ranks in machines.values()))
        if len(machines) > 1 and missing and not obstacle and not self._pays(turns, nbytes, len(machines)):
            obstacle = "sending the predictions would take longer; preprocess_logits_for_metrics can shrink them"
        if obstacle:
            _explain(self._context, obstacle)
        if obstacle or len(machines) < 2:
            self._share = None
            self._prefetch(missing)
            return
        own = missing[list(machines).index(self._context.controller.training.machine) :: len(machines)]
        self._share = own[: max(1, int(_TURN_BYTES // max(1, nbytes)))]

    def _count_spared(self, machines: dict[int, list[EvaluationTurn]]) -> None:
        """The speedup compares with the fastest machine."""
        turns = {machine: ranks[0] for machine, ranks in machines.items() if ranks[0].predictions}
        seconds = min((turn.seconds / turn.batches for turn in turns.values()), default=0.0)
        turns.pop(self._context.controller.training.machine, None)
        self._context.rank.clock.spare(seconds * sum(turn.batches for turn in turns.values()))

    def _pays(self, turns: list[EvaluationTurn], nbytes: float, machines: int) -> bool:
        """Return whether a batch with a result of this size travels in less time than its division saves."""
        if self._gathered_bytes > _FREE_BYTES:  # (the last machine to arrive has waited for nothing else)
            self._rate = self._gathered_bytes / max(1e-3, min(turn.waited for turn in turns))
        self._gathered_bytes = sum(turn.nbytes for turn in turns if turn.predictions)
        seconds = sum(turn.seconds for turn in turns) / max(1, sum(turn.batches for turn in turns))
        rate = self._rate or (_HOPED_RATE if nbytes <= _TURN_BYTES else _SAFE_RATE)
        is_free = nbytes * len(self._deferral.batches) <= _FREE_BYTES
        return is_free or nbytes < min(_MAX_BATCH_BYTES, rate * seconds * (1 - 1 / machines))
