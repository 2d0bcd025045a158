"""The weights of the batches whose gradients a script accumulates for one push."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor, nn

from stretto.training.buckets.exchanged_models import unfrozen


class BatchWeights:
    """Weights each arriving gradient relative to the first batch of its step.

    So ``.grad`` keeps the size that the script expects, for example when it clips, and a step of one batch is left as
    it is.
    """

    def __init__(self, parameters: Sequence[nn.Parameter]) -> None:
        self._parameters = parameters
        with unfrozen(parameters):
            self._hooks = [p.register_hook(self._weigh) for p in parameters]
        self._weight = self._unit = 1.0
        """The weight of the current batch, and the weight that ``.grad`` has."""
        self._accumulated: list[float] = []
        self._is_accumulated = False
        """Whether the current batch is the last of ``_accumulated``."""

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()

    def on_batch(self, weight: float) -> None:
        """The script begins a batch that has this weight."""
        self._weight, self._is_accumulated = weight, False

    def forget_step(self) -> None:
        """The gradients so far are not pushed."""
        self._accumulated, self._is_accumulated = [], False

    def end_step(self) -> float:
        """Return the mean weight of the step's batches. Scale ``.grad``, so that the product is their weighted sum."""
        weights = self._accumulated or [self._weight]
        mean = sum(weights) / len(weights)
        if len(set(weights)) == 1:
            mean = weights[0]
        else:
            for gradient in self._gradients():
                gradient.mul_(self._unit / mean)
        self.forget_step()
        return mean

    def _weigh(self, gradient: Tensor) -> Tensor | None:
        if not self._is_accumulated:
            self._add_batch()
        return None if self._weight == self._unit else gradient * (self._weight / self._unit)

    def _add_batch(self) -> None:
        gradients = self._gradients() if self._accumulated else []
        if not gradients:  # (the script may have dropped some by zero_grad())
            self._accumulated = []
        if not any(self._accumulated):
            self._unit = self._weight
            for gradient in gradients:
                gradient.zero_()
        self._accumulated.append(self._weight)
        self._is_accumulated = True

    def _gradients(self) -> list[Tensor]:
        return [p.grad for p in self._parameters if p.grad is not None]
