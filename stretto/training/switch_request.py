"""How agents change the strategy while they train: from the request of one agent to the change at all of them.

1. Any agent may request another strategy. The request is sent with the next exchange, so all agents learn of it in the
   same exchange round.
2. The next exchange is then a full synchronization: it leaves all agents with equal weights, and no exchange in
   progress.
3. Before the next step all agents are at the same point of the script. In one small exchange they compare what they
   want, and all change to the strategy that the first agent with a request wants. This exchange ends the same way for
   all agents that survive it, so either all change or none does.

An agent that did not take part, because it joins later or was disconnected, learns the strategy from its communicator.
It switches to that strategy, and loads the state of the others when it is let in at the next full synchronization.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import NamedTuple


class StrategyChange(NamedTuple):
    """The strategy to train with from now on.

    Attributes:
        joining: the others use it already, and let this agent join at its next full synchronization.
    """

    strategy: str
    joining: bool = False


class SkippedBatches:
    """What one agent knows of batches that scripts skip (:mod:`stretto.agent.skipped_batches`).

    Attributes:
        samples: samples that this agent skipped and has not reported to the others yet.
        reported: whether any agent has reported skipped samples.
        current_skipped: returns whether the script has skipped the batch that was drawn last, as far as that is known.
        check_last: with parameter servers, called before the next samples are requested: returns whether the script has
            skipped the last batch.
    """

    def __init__(self) -> None:
        self.samples = 0
        self.reported = False
        self.current_skipped: Callable[[], bool] = lambda: False
        self.check_last: Callable[[], bool] = lambda: False


class SwitchRequest:
    """What one agent knows of a change of strategy.

    Attributes:
        strategy: the strategy that this agent uses now; "" before ``prepare()``.
        wanted: the strategy that this agent has requested; "" if none.
        announced: whether all agents know that one of them has a request.
        others_use: the strategy that the others use, if this agent has missed the change; else "".
        review_due: returns whether it is time for all agents to choose a strategy again (``strategy="auto"``).
        parameters_changed: returns whether the model trains other parameters than are exchanged.
        on_announced: called when all agents learn that one of them has a request, before they synchronize for it.
    """

    def __init__(self) -> None:
        self.strategy = self.wanted = self.others_use = ""
        self.announced = False
        self.review_due: Callable[[], bool] = lambda: False
        self.parameters_changed: Callable[[], bool] = lambda: False
        self.on_announced: Callable[[], None] = lambda: None

    @property
    def needed(self) -> bool:
        """Whether this agent requests a full synchronization, after which all agents choose."""
        return bool(self.wanted) or self.review_due() or self.parameters_changed()

    def announce(self) -> None:
        """Record that all agents know of a request."""
        if not self.announced:
            self.announced = True
            self.on_announced()

    def request(self, strategy: str) -> None:
        """Request ``strategy``, unless this agent uses it already."""
        self.wanted = strategy if strategy != self.strategy else ""

    async def next_change(self, in_sync: bool, choose: Callable[[str], Awaitable[str | None]]) -> StrategyChange | None:
        """Return what to change to now, or None. All agents call this between the same two steps.

        Args:
            in_sync: whether all agents have equal weights, and no exchange is in progress.
            choose: sends what this agent wants, and returns what the first agent with a request wants; None at an agent
                that has not joined yet.
        """
        if self.others_use:
            change, self.others_use = StrategyChange(self.others_use, joining=True), ""
            return change
        if not (self.announced and in_sync):
            return None
        self.announced = False
        chosen = await choose(self.wanted)
        if chosen == self.wanted:
            self.wanted = ""
        return StrategyChange(chosen) if chosen and chosen != self.strategy else None
