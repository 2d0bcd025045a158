"""The gradient exchange of one rank. Its machine process gives it back what it has written."""

from __future__ import annotations

import os
from contextlib import nullcontext
from unittest.mock import Mock

import torch

from stretto.core import native
from stretto.hooks.messages.gradients import Grant, Proceed, ReadGradients, WriteGradients
from stretto.hooks.script.gradients.exchange import GradientExchange
from stretto.hooks.script.link.grants import Grants
from stretto.hooks.script.timing import WorkClock
from stretto.hooks.shared.tiles import Precision
from stretto.hooks.step.values import Contribution
from stretto.joined.machine.memory import SharedMemory


class OfferingRank:
    """Its first two steps send nothing early. If it ``is_local``, all steps but the first are granted.

    Attributes:
        offers: all that it has made.
        written: the buckets of its latest step so far.
        now: the time on its clock.
    """

    def __init__(self, weights, bits=32, is_local=False):
        self.weights = weights
        self.offers = []
        self.written = []
        self.now = 0.0
        self._step = 0
        self._precision = Precision(bits)
        self._is_local = is_local
        shared = SharedMemory()
        offset, self._memory = shared.grow(8 * sum(p.numel() + 2 for p in weights))
        grants = Grants(shared.file)
        grants.map_summands([(shared.file, offset)] * is_local)
        os.close(shared.file)
        self._optimizer = torch.optim.SGD(weights)
        training = Mock(deviation=None, **{"recipe.generates": False})
        self._controller = Mock(training=training, interruptible=nullcontext, **{"on_reduced.return_value": 1.0})
        self._controller.configure_mock(**{"work.summed_steps": 1, "orders.has_whole_steps": False})
        clock = WorkClock()
        clock.now = lambda: self.now
        clock.lap()
        data = Mock(controller=self._controller, **{"recipe.shape": "", "streams.seed_of_script": 0})
        self.connection = Mock(rank=0, ranks=1, offer=self._follow, grants=grants, sync_points=0)
        self.connection.configure_mock(map_summands=list, closing_on_error=nullcontext)
        overflows = Mock(describe=lambda: None)
        kernels = native.library()
        self._exchange = GradientExchange(data, [self._optimizer], overflows, clock, lambda: self.connection, kernels)

    def _follow(self, offer, obey):
        self.offers.append(offer)
        grant = Grant(offer.global_step, offer.ordinal, frozenset({0})) if self._is_local else None
        if offer.grant:
            return Proceed(factor=1.0, grant=grant)
        for bucket in () if offer.is_sent else reversed(range(len(offer.tiles[0]))):
            obey(WriteGradients(0, self._precision, bucket), self._memory)
            self.written.append(bucket)
        if not offer.is_early:
            obey(ReadGradients(0, self._precision, 1.0), self._memory)
        return Proceed(is_reduced=not offer.is_early, grant=grant)

    def sync(self):
        """A round frees the memory of the gradients."""
        self.connection.sync_points += 1
        self._memory.zero_()

    def _square_weights(self):
        return sum(p.square().sum() for p in self.weights) / 2

    def step(self, *, seconds=0.0, passes=1, compute_loss=None, after_backward=lambda: None, edit=lambda: None):
        """Each pass adds the weights to their gradients, and ``edit`` follows it. Return the last offer."""
        self._step += 1
        self.written = []
        self._optimizer.zero_grad()
        for ordinal in range(passes):
            contribution = Contribution(self._step, ordinal, weight=1.0, fraction=1.0)
            self._controller.work.foresee_contribution.return_value = contribution
            self._controller.contribute.return_value = contribution
            self._exchange.begin_backward()
            (compute_loss or self._square_weights)().backward()
            after_backward()
            self.now += seconds
            self._exchange.end_backward()
            edit()
            self._exchange.complete()
        return self.offers[-1]
