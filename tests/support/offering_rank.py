"""The gradient exchange of one rank, which is the only member of its plans."""

from __future__ import annotations

from contextlib import nullcontext
from unittest.mock import Mock, patch

import torch

from stretto.hooks.messages.gradients import Proceed, StartSum, SumPlan
from stretto.hooks.script.gradients.exchange import GradientExchange
from stretto.hooks.script.gradients.summand import GradientSummand
from stretto.hooks.script.timing import WorkClock
from stretto.hooks.shared.tiles import Precision
from stretto.hooks.step.values import Contribution


def make_plan(offer, precision, members=1, position=0, number=1):
    everybody = tuple(range(members))
    return SumPlan(
        number=number,
        machines=everybody,
        labels=everybody,
        position=position,
        summands=frozenset(everybody),
        precision=precision,
        sizes=offer.sizes[0],
        positions=offer.positions,
        order=offer.order,
        places=((0, members * (offer.sizes[0].exact + 4096)),),
    )


class OfferingRank:
    """Its first two steps send nothing early.

    Attributes:
        offers: all that it has made.
        written: the buckets of its latest step so far.
        buckets: how many it has.
        now: the time on its clock.
    """

    def __init__(self, weights, bits=32):
        self.weights = weights
        self.offers = []
        self.written = []
        self.buckets = 0
        self.now = 0.0
        self._step = 0
        self._precision = Precision(bits)
        self._memory = torch.empty(8 * sum(p.numel() + 2 for p in weights) + 4096, dtype=torch.uint8)
        self._optimizer = torch.optim.SGD(weights)
        training = Mock(deviation=None, **{"recipe.generates": False})
        self._controller = Mock(training=training, interruptible=nullcontext, **{"on_reduced.return_value": 1.0})
        self._controller.configure_mock(**{"work.summed_steps": 1, "orders.has_whole_steps": False})
        clock = WorkClock()
        clock.now = lambda: self.now
        clock.lap()
        data = Mock(controller=self._controller, **{"recipe.shape": "", "streams.seed_of_script": 0})
        connection = Mock(rank=0, ranks=1, offer=self._answer, is_closed=False, closing_on_error=nullcontext)
        connection.map_place = lambda start, stop: self._memory[start:stop]
        overflows = Mock(describe=lambda: None)
        self._exchange = GradientExchange(data, [self._optimizer], overflows, clock, lambda: connection, lambda: 0)
        self._exchange._measure_noise = lambda *_: None

    def _answer(self, offer):
        self.offers.append(offer)
        plan = make_plan(offer, self._precision, number=len(self.offers))
        return Proceed(factor=1.0, plan=plan) if offer.held else StartSum(plan)

    def sync(self):
        """A round frees the memory of the gradients."""
        self._exchange.before_sync()
        self._memory.zero_()

    def end_backward(self):
        self._exchange.end_backward()

    def _square_weights(self):
        return sum(p.square().sum() for p in self.weights) / 2

    def step(self, *, seconds=0.0, passes=1, compute_loss=None, after_backward=lambda: None, edit=lambda: None):
        """Each pass adds the weights to their gradients, and ``edit`` follows it. Return the last offer."""

        def write(summand, bucket, out, write=GradientSummand.write):
            write(summand, bucket, out)
            self.written.append(bucket)
            self.buckets = len(summand.tiles)

        self._step += 1
        self.written = []
        self._optimizer.zero_grad()
        for ordinal in range(passes):
            contribution = Contribution(self._step, ordinal, weight=1.0, fraction=1.0)
            self._controller.work.foresee_contribution.return_value = contribution
            self._controller.contribute.return_value = contribution
            with patch.object(GradientSummand, "write", write):
                self._exchange.begin_backward()
                (compute_loss or self._square_weights)().backward()
                after_backward()
                self.now += seconds
                self._exchange.end_backward()
                edit()
                self._exchange.complete()
        return self.offers[-1]
