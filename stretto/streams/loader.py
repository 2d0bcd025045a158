"""The iterable that ``agent.stream()`` returns, and the evaluation of the model on messages before it learns them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final

from torch import Tensor

from stretto.data.loader import ShardedLoader
from stretto.streams.screening import MessageCounts
from stretto.streams.shard import MessageShard

_WINDOW: Final = 1000
"""The number of latest samples over which loss and accuracy are means."""


class MessageLoader(ShardedLoader):
    """An iterable over this agent's batches of a stream of messages.

    Example:
        ```python
        for x, y in stream:
            output = model(x)
            loss = criterion(output, y)
            stream.evaluate(loss, output.argmax(1) == y)
            loss.backward()
            ...
        ```
    """

    def __init__(self, *args: Any, observe: Callable[[Any], None] = lambda loss: None) -> None:
        super().__init__(*args)
        self._observe = observe
        self._results: deque[tuple[int, float, float | None]] = deque()
        """Samples, loss and accuracy of the latest batches."""
        self._num_results = 0

    def evaluate(self, loss: Tensor | float, correct: Tensor | None = None) -> None:
        """Record how good the model is on the current batch. Call it before the model learns from this batch.

        So each message is first a test and then a training sample (prequential evaluation; Gama, Sebastião and
        Rodrigues, *On evaluating stream learning algorithms*, 2013). ``stretto watch`` shows the loss: it rises when
        the data change.

        Args:
            loss: The mean loss of the batch.
            correct: For each sample whether the prediction was right.
        """
        samples = self.shard.batch_samples
        if not samples:  # (fewer messages than agents have arrived, and this agent repeats the one of another)
            return
        loss = float(loss.detach() if isinstance(loss, Tensor) else loss)
        self._results.append((samples, loss, None if correct is None else float(correct.float().mean())))
        self._num_results += samples
        while self._num_results - self._results[0][0] >= _WINDOW:
            self._num_results -= self._results.popleft()[0]
        self._observe(loss)

    @property
    def loss(self) -> float:
        """The mean loss of the last 1000 samples of this agent, each before it was trained. NaN if there are none."""
        return _mean([(samples, loss) for samples, loss, _ in self._results])

    @property
    def accuracy(self) -> float:
        """The share of right predictions among the same samples. NaN if there are none."""
        return _mean([(samples, accuracy) for samples, _, accuracy in self._results if accuracy is not None])

    @property
    def counts(self) -> MessageCounts:
        """How many messages were malformed, repeated, late or lost so far, at all agents together."""
        assert isinstance(self.shard, MessageShard)
        return self.shard.counts


def _mean(values: list[tuple[int, float]]) -> float:
    """Returns the mean of numbers with weights."""
    total = sum(weight for weight, _ in values)
    return sum(weight * value for weight, value in values) / total if total else float("nan")
