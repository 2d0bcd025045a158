"""Slices: each machine computes some samples of each batch. ``hooks/loss`` tests whether that keeps the loss.

Filled or not, a slice gives the script the gradient of a mean over that slice. The gradient of the batch is the mean
of the slices' gradients, weighted by their sizes. A slice gets that weight from two factors: the *loss scale*, by which
Stretto multiplies the loss before ``backward()``, and the *weight*, by which it multiplies the resulting gradient.
The all-reduce then computes::

    sum(weight * gradient) / sum(fraction)      over the machines; or / sum(tokens), if they count tokens

A *fraction* is a machine's usual part of a step, before it is rounded to whole samples. The fractions add up to 1. If a
machine is lost, they add up to less, which scales the others' gradients up.

Take two equally fast machines, each with the fraction 1/2, and a batch of 5 samples. This machine gets 3 of them,
with 30 of the batch's 40 tokens. The loss scale times the weight, divided by the sum, is then:

    ============================  ============  ==========  ===========  ======
    loop                          loss scale    weight      sum          result
    ============================  ============  ==========  ===========  ======
    plain, mean over samples      (3/5)/(1/2)   1/2         1/2 + 1/2    3/5
    plain, mean over tokens       1             30          30 + 10      30/40
    framework, mean over samples  3/5           1           1/2 + 1/2    3/5
    framework, mean over tokens   1/2           30/(1/2)    30 + 10      30/40
    ============================  ============  ==========  ===========  ======

A plain loop needs both factors, because each of its backward passes is all-reduced. If it accumulates, every machine's
``.grad`` still has the result of the last one. Only weights that add up to 1 leave that part unchanged.

*Tokens* are whatever a tested loss was divided by, which may be samples too. A sum is first scaled like a mean.
"""

from __future__ import annotations

from ...shared.assignments import Assignment, StepAssignment, assign_step
from ...shared.features import Feature
from ...shared.recipes import SLICES
from ..values import OwnPart, Weighting


class SliceDivision:
    """The division that cuts each batch among the machines."""

    name = SLICES
    features = frozenset({Feature.LOSS_WEIGHTS, Feature.FILLING, Feature.TAKEOVER})
    is_in_lockstep = True
    has_whole_steps = False

    def fraction_of(self, assignment: Assignment, machine: int) -> float:
        return assignment.fraction_of(machine)

    def assign(self, assignment: Assignment, machine: int, step: int, count: int, usual: int) -> StepAssignment:
        """Return the micro-batches that this machine slices. If a step has several, groups of machines share each."""
        return assign_step(assignment, machine, step, count, usual)

    def cut(self, own: StepAssignment, samples: int, batch_size: int, number: int) -> range:
        """Return this machine's samples of the batch with this ``number`` in its epoch."""
        return own.slice(samples, batch_size, number) if own.micro_batches else range(0)

    def loss_scale(self, own: OwnPart, sliced: float | None) -> float:
        """Return the loss scale. ``sliced`` is the 3/5 of the table, or None until the loader is known to train."""
        if own.plan is None:  # A plain loop. Accelerate's first step has no plan either, and is computed whole.
            if sliced is None or own.tokens is not None or own.framework_accumulates or not own.usual_fraction:
                return 1.0
            return sliced / own.usual_fraction
        if not own.plan.assigned or sliced == 0:
            return 0.0  # This machine has no samples, so its script has got a dummy batch.
        if sliced is None or own.tokens is not None:
            return own.plan.slice_fraction  # The 1/2. Scaling the loss by the tokens could overflow float16.
        return sliced

    def weigh(self, own: OwnPart) -> Weighting:
        """Return the weight, and this machine's part of the sum."""
        if own.plan is None and own.tokens is not None:
            return Weighting(weight=own.tokens.own, fraction=own.usual_fraction, tokens=own.tokens.own)
        if own.plan is None:
            return Weighting(weight=own.usual_fraction, fraction=own.usual_fraction)
        fraction = own.covered / own.plan.count * own.plan.slice_fraction  # Its micro-batches, and its part of each.
        if own.tokens is None:
            return Weighting(weight=1.0, fraction=fraction)
        # The framework has divided the loss by its 30 tokens. Undoing that and the loss scale leaves a sum over them.
        return Weighting(weight=own.tokens.divisor / own.plan.slice_fraction, fraction=fraction, tokens=own.tokens.own)
