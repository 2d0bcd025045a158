"""Keeps what a script does to its weights apart from what agents exchange with local steps.

What the script writes into its weights is never compressed, accelerated, or mixed into a model that it evaluates or
saves. :mod:`stretto.hooks.shared.edit_history` tells routine edits from one-time ones.

* An exchange that follows any edit makes no outer step. Routine edits need nothing else.
* One-time edits wait for a full synchronization: :mod:`stretto.training.local.written_weights`.
* Before the script evaluates or saves, agents look for edits that differ: :mod:`stretto.training.local.own_edits`.
* Frozen layers stay where they are: :mod:`stretto.training.local.frozen_layers`.
* Master weights in an optimizer follow each exchange: :mod:`stretto.hooks.shared.master_weights`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from stretto.core import Strategy
from stretto.core.devices import CPU
from stretto.hooks.shared.master_weights import MasterWeights
from stretto.training.buckets.bucket import NO_REQUESTS, Bucket, Requests
from stretto.training.buckets.residuals import residuals_of
from stretto.training.local.frozen_layers import keeps_own_weights
from stretto.training.local.pseudo_gradients import PseudoGradients
from stretto.training.local.written_weights import WrittenWeights
from stretto.training.peers import Peers


class ScriptEdits:
    """The edits of one agent's script, from when they are found until they are exchanged.

    Args:
        peers: the other agents; None in a forecast, which has no script.
        optimizers: returns the prepared optimizers.
    """

    def __init__(
        self,
        strategy: Strategy,
        pseudo_gradients: PseudoGradients,
        peers: Peers | None,
        optimizers: Callable[[], Sequence[Optimizer]],
    ) -> None:
        self._pseudo_gradients, self._peers, self._optimizers = pseudo_gradients, peers, optimizers
        self._edits, self._frozen = pseudo_gradients.edits, pseudo_gradients.frozen_layers
        self._written = WrittenWeights(pseudo_gradients.parameters)
        self._masters = MasterWeights(pseudo_gradients.parameters)
        self._keeps_own_weights = keeps_own_weights(strategy)
        self._edited_buckets = set[int]()
        self._has_frozen = False

    def on_optimizer_step(self) -> None:
        """The prepared optimizers have made a step. Those without parameters only count the steps of a DDP script."""
        optimizers = [one for one in self._optimizers() if any(group["params"] for group in one.param_groups)]
        if optimizers:
            self._edits.count_step()
            self._masters.find(optimizers)

    def before_batch(self) -> None:
        """Without an optimizer, whatever changes weights after the first batch is the training."""
        if not self._optimizers():
            self._edits.compare()

    @contextmanager
    def exchanging(self) -> Iterator[None]:
        """Surround everything that sends or changes the agent's weights."""
        was_recording = self._edits.compare()
        self._written.add(self._edits.pop_unusual())
        if self._edits.pop_changed():
            self._edited_buckets = set(range(len(self._pseudo_gradients.buckets)))
        self._masters.find_early(self._optimizers(), {})  # (after a resume, an exchange may come before any step)
        with self._written.set_aside():
            yield
        self._masters.follow()
        if was_recording:
            self.record()

    @contextmanager
    def hiding_untrained(self) -> Iterator[None]:
        """Inside the context, parameters that the script has just written have their shared values."""
        shared = self._pseudo_gradients.shared_tensors()
        written = [self._edits.parameters[i] for i, habit in self._edits.find_untrained().items() if not habit.is_usual]
        stashed = [(p, p.detach().to(CPU, copy=True)) for p in written if id(p) in shared]
        for p, _ in stashed:
            p.copy_(shared[id(p)])
        if stashed:
            self._edits.record()
        try:
            yield
        finally:
            for p, weights in stashed:
                p.copy_(weights)

    def record(self) -> None:
        """The library has changed the weights. Whatever changes them before the next step is an edit."""
        if self._optimizers():
            self._edits.record()

    @property
    def has_unsent(self) -> bool:
        """Whether the script has edited weights that have not been exchanged since."""
        return bool(self._edited_buckets)

    def pop_requests(self, buckets: Sequence[int]) -> Requests:
        """Return what the exchange of these buckets is to report, and note that it has."""
        edited = self.has_unsent and (not buckets or not self._edited_buckets.isdisjoint(buckets))
        self._edited_buckets.difference_update(buckets or [*self._edited_buckets])
        self._has_frozen |= self._keeps_own_weights and bool(self._frozen.pop_newly_frozen())
        written = bool(self._written) or self._has_frozen
        return NO_REQUESTS._replace(weights_edited=edited or written, weights_written=written)

    def agree(self, *, is_newcomer: bool) -> None:
        """Share the weights that all scripts have written. A full synchronization has just told of some."""
        assert self._peers is not None
        self.share(self._written.agree(self._peers, is_newcomer=is_newcomer))

    def share(self, parameters: Sequence[Tensor]) -> None:
        """Make the values of these parameters, which all agents have, the shared ones. Drop momentum and residuals."""
        if parameters:
            assert self._peers is not None
            self._pseudo_gradients.share_own_weights(parameters)
            _drop_residuals(self._peers, self._pseudo_gradients.buckets, parameters)

    def on_weights_replaced(self) -> None:
        """All agents continue from the shared weights."""
        self._has_frozen = False
        self._frozen.clear()

    def state(self) -> dict[str, Any] | None:
        """Return the state of this agent, in plain values; None if the script has made no edits lately."""
        state: dict[str, Any] = {
            "found": self._edits.state(),
            "written": self._written.state(),
            "buckets": sorted(self._edited_buckets),
            "frozen": [self._has_frozen, *self._frozen.state()] if self._keeps_own_weights else [],
        }
        return state if state["found"] or state["written"] or state["buckets"] or any(state["frozen"]) else None

    def load(self, state: dict[str, Any] | None) -> None:
        """Load what :meth:`state` returned, after the weights."""
        state = state or {"found": None, "written": [], "buckets": [], "frozen": []}
        self._edits.load(state["found"])
        self._written.load(state["written"])
        self._edited_buckets = set(state["buckets"])
        self._has_frozen, *layers = state["frozen"] or [False, [], []]
        self._frozen.load(layers)
        self.record()

    def find_master_weights(self, former: Sequence[Tensor] = ()) -> None:
        """Find master weights before a step. ``former``: the values that the parameters had with these masters."""
        values = {id(p): x for p, x in zip(self._pseudo_gradients.parameters, former, strict=bool(former))}
        self._masters = MasterWeights(self._pseudo_gradients.parameters)
        self._masters.find_early(self._optimizers(), values)

    def on_resized(self) -> None:
        """The parameters have the values from which another number of agents continues."""
        self._masters.follow()
        self.record()

    def find_one_time(self, state: dict[str, Any] | None) -> tuple[list[int], list[int]]:
        """Return the parameters with one-time edits in a former agent's :meth:`state`: trained on, and not yet.

        Call it only while a checkpoint is loaded: this agent forgets its own edits.
        """
        self.load(state)
        trained = [index for index, *_ in (*self._written.state(), *self._edits.pop_unusual())]
        habits, count = self._edits.find_untrained(), len(self._pseudo_gradients.parameters)
        self.load(None)
        return trained, [index for index, habit in habits.items() if index < count and not habit.is_usual]


def _drop_residuals(peers: Peers, buckets: Sequence[Bucket], parameters: Sequence[Tensor]) -> None:
    """Let the codecs forget what they have held back of these parameters."""
    state = {"codecs": peers.codec_state()["codecs"], "mixings": [], "slots": {}}
    if state["codecs"]:
        peers.load_codec_state([state, state], 0.5)  # (of several states, codecs keep nothing but the residual)
        state["codecs"] = peers.codec_state()["codecs"]
        residuals = residuals_of(state, buckets)
        for residual in (residuals[id(p)] for p in parameters if id(p) in residuals):
            residual.zero_()
        peers.load_codec_state([state], 1.0)
