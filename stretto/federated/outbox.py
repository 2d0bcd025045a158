"""The one place where a client's messages are made. The connection to the server sends nothing else.

Only three messages depend on the client's data, and the strategy decides what they hold:

=====================  =============  =====================  =======================
part                   plain          ``secure=true``        ``noise=gaussian``
=====================  =============  =====================  =======================
change of the weights  as it is       masked, in the sum     clipped, with noise
weight in the mean     as it is       masked, in the sum     1
steps, correction      as they are    not sent               not sent
whether it is finite   said           said                   not said
results of evaluate=   as they are    as they are            not sent
=====================  =============  =====================  =======================

These are :meth:`Outbox.update`, :meth:`Outbox.sum_answer` and :meth:`Outbox.final_evaluation`. Initial weights are
a copy from before any training.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NewType

import msgspec
import torch
from torch import Tensor

from stretto.core.logging import logger
from stretto.core.optional_packages import needs_packages
from stretto.errors import ProtocolError, UsageError
from stretto.federated.accounts import ClientAccount
from stretto.federated.batch_norm import BatchNormStatistics
from stretto.federated.evaluation import Evaluation
from stretto.federated.hints import warn_once
from stretto.federated.layout import Layout
from stretto.federated.messages import VERSION, encode_evaluation, encode_update, hide_change
from stretto.federated.randomness import SECURE, Randomness
from stretto.federated.strategies.base import FederatedStrategy
from stretto.federated.updates import Update, is_finite

if TYPE_CHECKING:
    from stretto.federated.secure_sum import Summand

Outgoing = NewType("Outgoing", dict[str, Any])
"""A message that may leave the client. Only this module creates one."""


def hello(name: str) -> Outgoing:
    """Return the first message on a connection."""
    return Outgoing({"kind": "hello", "name": name, "version": VERSION})


class Outbox:
    """Makes the messages of one client.

    Args:
        name: the client's name.
        strategy: the strategy that the client has agreed to.
        layout: the client's model.
        account: is charged for each update.
        initial: the weights before any training; None if the client has none.
        randomness: for the noise.
    """

    def __init__(
        self,
        name: str,
        strategy: FederatedStrategy,
        layout: Layout,
        account: ClientAccount,
        initial: Tensor | None = None,
        randomness: Randomness = SECURE,
    ) -> None:
        self._name, self._strategy, self.layout, self._account = name, strategy, layout, account
        self._initial = initial if account.budget is None else None  # (nobody can check where a script has got them)
        self._randomness = randomness
        self._summand: Summand | None = None

    def model(self, unconfirmed: str, *, has_lasting_name: bool) -> Outgoing:
        """Describe the model.

        Args:
            unconfirmed: the random id of the last update.
            has_lasting_name: whether the client has the same name when it is started again.
        """
        layout = self.layout
        if self._strategy.noise is not None or self._strategy.secure:  # (a buffer may count the client's classes)
            layout = msgspec.structs.replace(layout, constants="")
        text = msgspec.json.encode(layout).decode()
        return Outgoing({"kind": "model", "layout": text, "unconfirmed": unconfirmed, "lasting": has_lasting_name})

    def initial_weights(self) -> Outgoing:
        """Answer a server that has no weights."""
        return Outgoing({"kind": "weights", "weights": self._initial})

    def ready(self) -> Outgoing:
        """Say that the client waits for tasks."""
        return Outgoing({"kind": "ready"})

    def budget_spent(self) -> Outgoing:
        """Decline a task, and all further ones."""
        return Outgoing({"kind": "spent"})

    def update(self, update: Update, seed: int, codec_state: Any) -> tuple[Outgoing, Any]:
        """Charge the account. Return what the server gets of an update, and the new state of the codec.

        Args:
            update: what the client has trained.
            seed: for the codec.
            codec_state: what the codec has kept from the last update; None at first.
        """
        strategy = self._strategy
        if update.correction is not None and strategy.is_private:
            raise UsageError(f"{strategy} sends a correction beside the update, which its privacy does not cover")
        self._account.charge(strategy, update.round)
        update = replace(update, evaluation=self._shared(update.evaluation))
        if strategy.noise is not None:
            change = strategy.noise.apply(update.change, self._randomness)
            update = Update(round=update.round, change=change, samples=1)
        if strategy.secure:
            self._summand = self._create_summand(update)
            update = replace(update, samples=1, steps=1)
        message, codec_state = encode_update(update, strategy.codec, self.layout, seed, codec_state)
        message["id"] = secrets.token_hex(8)
        return Outgoing(hide_change(message) if strategy.secure else message), codec_state

    def sum_answer(self, request: Mapping[str, Any]) -> Outgoing:
        """Take part in one step of a secure sum. An answer without content says that this client does not."""
        answer: dict[str, Any] = {}
        try:
            if self._summand is not None:  # (else the client was started again after its update)
                answer = self._summand.answer(request["step"], request)
        except ProtocolError as e:
            logger.warning("this client leaves the secure sum: %s", e)
        return Outgoing({"kind": "sum", **answer})

    def final_evaluation(self, evaluation: Evaluation) -> Outgoing:
        """Report how the final weights do on the client's data."""
        return Outgoing({"kind": "evaluation", **encode_evaluation(self._shared(evaluation))})

    def _shared(self, evaluation: Evaluation) -> Evaluation:
        if self._strategy.noise is None:
            if self._strategy.secure and evaluation.metrics:
                warn_once("the results of evaluate= are not part of the secure sum: the server sees this client's own")
            return evaluation
        if evaluation.metrics:
            warn_once("with noise=gaussian the results of evaluate= stay on the client, since no noise covers them")
        return Evaluation()

    def _create_summand(self, update: Update) -> Summand | None:
        """Return the client's part in the sum: its weighted change, and then its weight."""
        with needs_packages("secure=true", "pycryptodome"):
            from stretto.federated.secure_sum import Summand  # noqa: PLC0415
        if update.samples < 1:
            raise UsageError(f"with secure=true weights must be 1 or more, and this is {update.samples:g}")
        if not is_finite(update.change):
            return None
        change = BatchNormStatistics(self.layout).add_distances(update.change.double())
        return Summand(self._name, torch.cat([change, change.new_ones(1)]) * update.samples)
