"""A client's part of a round: loads the weights, corrects gradients as the strategy wants, and computes the update."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from stretto.federated.evaluation import Evaluation
from stretto.federated.hints import warn_once
from stretto.federated.layout import FlatModel
from stretto.federated.optimizers import LocalOptimizers
from stretto.federated.strategies.base import FederatedStrategy, Finished, Gradients
from stretto.federated.updates import Task, Update


class LocalTraining:
    """Trains one model, round after round.

    Args:
        model: the model of the client's script.
        optimizers: its optimizers. Their state is cleared at the start of each round, since the weights are others.
        strategy: the strategy of the federation.

    Attributes:
        flat: the exchanged tensors.
        optimizers: the optimizers.
    """

    def __init__(self, model: nn.Module, optimizers: Sequence[Optimizer], strategy: FederatedStrategy) -> None:
        self.optimizers = LocalOptimizers(optimizers, self._correct_gradients)
        self.flat, self._strategy = FlatModel(model, strategy.local), strategy
        self._state: dict[str, Any] = {}
        self._training = ""
        """The training that this state belongs to."""
        self._turn = 0
        """How many corrections of this client the server has used in that training."""
        self._before: dict[str, Any] = self.state()
        self._task: Task | None = None
        self._start = torch.empty(0)
        self._start_tensors: dict[Tensor, Tensor] = {}
        self._corrections: dict[Tensor, Tensor] = {}

    def begin(self, task: Task) -> None:
        """Load the weights of a task."""
        self._task = task
        if task.training != self._training:
            self._state, self._training, self._turn = {}, task.training, 0
        self._before = self.state()
        parameters = self.flat.write(task.weights)
        self._start = task.weights if self.flat.is_exact else self.flat.read()
        starts = zip(parameters, self.flat.layout.split(self._start), strict=False)
        self._start_tensors = {p: x.to(p) for p, x in starts}
        self._corrections = {}
        if task.correction is not None:
            correction = self._strategy.client_correction(self._state, task.correction)
            parts = self.flat.layout.split(torch.cat([correction, self._start[len(correction) :]]))
            self._corrections = {p: x.to(p) for p, x in zip(parameters, parts, strict=False)}
        self.optimizers.begin()

    def finish(self, samples: float, evaluation: Evaluation) -> Update:
        """Return the update as it was trained. :mod:`stretto.federated.outbox` decides what is sent of it.

        Args:
            samples: the weight of this client in the mean.
            evaluation: results of the client's own evaluation.

        Raises:
            UsageError: layers were trained that the server does not know.
        """
        assert self._task is not None
        self.flat.check_frozen()
        change = self.flat.read().sub_(self._start)
        self._warn_of_losses(change)
        own = change[: self.flat.layout.num_parameters]
        optimizers, steps = self.optimizers.all, self.optimizers.steps
        training = Finished(own, steps, self.optimizers.lr_sum / max(1, steps), optimizers[0], optimizers[1:])
        correction = self._strategy.finish(training, self._state, self._task.correction)
        turn = None if correction is None else self._turn
        self._turn += correction is not None
        return Update(
            round=self._task.round,
            change=change,
            samples=samples,
            steps=training.plain_steps,
            correction=correction,
            turn=turn,
            evaluation=evaluation,
        )

    def _warn_of_losses(self, change: Tensor) -> None:
        """Say if the script trains in a way that has less effect than in a loop without rounds."""
        parameters, trained = list(self._start_tensors), self.optimizers.parameters
        if self.optimizers.unused_batches and any(
            p.grad is not None and bool(p.grad.any()) and bool(p.grad.isfinite().all()) for p in parameters
        ):
            warn_once(
                "gradients of the last batches of a round are dropped, since no optimizer step follows them. If you "
                "accumulate gradients, count the batches of each round, and make a step after the last one, too: "
                "if client.batch % 4 == 0 or client.batch == client.num_batches"
            )
        parts = zip(parameters, self.flat.layout.split(change), strict=False)
        if any(p not in trained and bool(part.any()) for p, part in parts):
            warn_once(
                "some layers are trained by an optimizer that client.prepare() has not got. It keeps the state of the "
                "last round, and the strategy does not reach it: pass all optimizers to client.prepare()"
            )

    def undo(self) -> None:
        """Forget what the strategy has remembered in this round, since the server does not use the update.

        The client's own layers keep what they have learned, unless they are no longer finite.
        """
        present = self.flat.own
        own = {name: x for name, x in self._before["own"].items() if not present[name].isfinite().all()}
        self.load_state(self._before | {"own": own})

    def end(self) -> None:
        """Leave the optimizers alone until the next task."""
        self._task = None
        self.optimizers.end()

    def state(self) -> dict[str, Any]:
        """Return what this client keeps for itself between rounds: its own layers, and what the strategy remembers."""
        own = {name: x.detach().clone() for name, x in self.flat.own.items()}
        return {"own": own, "strategy": dict(self._state), "training": self._training, "turn": self._turn}

    @torch.no_grad()
    def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue with what :meth:`state` returned."""
        self._state, self._training = dict(state["strategy"]), state.get("training", "")
        self._turn = state.get("turn", 0)
        for name, x in self.flat.own.items():
            if name in state["own"]:
                x.copy_(state["own"][name])

    def _correct_gradients(self, parameters: list[nn.Parameter], scale: float) -> None:
        """Change gradients as the strategy wants."""
        if type(self._strategy).correct_gradients is FederatedStrategy.correct_gradients:
            return
        known = [p for p in parameters if p in self._start_tensors]
        for p in known if self._corrections else ():
            if p.grad is None and p.requires_grad and self._corrections[p].any():
                p.grad = torch.zeros_like(p)  # (the gradient of a layer that only others use is corrected, too)
        known = [p for p in known if p.grad is not None]
        if known:
            corrections = [self._corrections[p] for p in known] if self._corrections else None
            self._strategy.correct_gradients(
                Gradients(
                    [p.detach() for p in known],
                    [p.grad for p in known if p.grad is not None],
                    [self._start_tensors[p] for p in known],
                    corrections,
                    scale,
                )
            )
