"""How agents change the strategy while they train: from the request of one agent to the change at all of them.

1. Any agent may request another strategy. The request is sent with the next exchange, so all agents learn of it in the
   same exchange round. (With ``auto``, a very slow exchange of gradients counts as a request.)
2. The next exchange is then a full synchronization: it leaves all agents with equal weights, and no exchange in
   progress.
3. Before the next step all agents are at the same point of the script. In one small exchange they compare what they
   want, and all change to the strategy that the first agent with a request wants. This exchange ends the same way for
   all agents that survive it, so either all change or none does.

An agent that did not take part, because it joins later or was disconnected, learns the strategy from its communicator.
It switches to that strategy, and loads the state of the others when it is let in at the next full synchronization.
"""

from __future__ import annotations

from typing import Any, Protocol


class StrategyChooser(Protocol):
    """Chooses strategies for ``strategy="auto"``: :class:`stretto.autotune.auto_strategy.AutoStrategy`."""

    @property
    def review_due(self) -> bool:
        """Whether it is time for all agents to choose a strategy again."""
        ...

    def has_network_slowed(self) -> bool:
        """Return whether a review cannot wait for the next exchange. All agents call this together."""
        ...

    def on_review_announced(self) -> None:
        """All agents have learned that one of them has a request. They have not synchronized for it yet."""
        ...

    def decide(self) -> str:
        """Return the strategy to use next, with a checksum of what it was decided by."""
        ...

    def check_decision(self, first_decision: str, own_decision: str) -> str:
        """Compare this agent's decision with that of the first agent, and return the strategy."""
        ...

    def after_resume(self) -> str:
        """Return the strategy that must replace the one of the checkpoint, or "". All agents call this together."""
        ...

    def state(self) -> Any: ...
    def load(self, state: Any) -> None: ...


class SwitchRequest:
    """What one agent knows of a change of strategy.

    Attributes:
        strategy: the strategy that this agent uses now; "" before ``prepare()``.
        wanted: the strategy that this agent has requested; "" if none.
        announced: whether all agents know that one of them has a request.
        others_use: the strategy that the others use, if this agent has missed the change; else "".
        chooser: requests and chooses strategies, with ``strategy="auto"``.
    """

    def __init__(self) -> None:
        self.strategy = ""
        self.wanted = ""
        self.others_use = ""
        self.announced = False
        self.chooser: StrategyChooser | None = None

    @property
    def needed(self) -> bool:
        """Whether this agent requests a full synchronization, after which all agents choose."""
        return bool(self.wanted) or (self.chooser is not None and self.chooser.review_due)

    @property
    def is_pending(self) -> bool:
        """Whether the strategy is about to change, or this agent has missed a change."""
        return self.announced or bool(self.others_use)

    def request(self, strategy: str) -> None:
        """Request ``strategy``, unless this agent uses it already."""
        self.wanted = strategy if strategy != self.strategy else ""

    def after_gradients_averaged(self) -> None:
        """All agents have just exchanged gradients. So they are at the same point, whatever their scripts do next."""
        if self.chooser is not None and self.chooser.has_network_slowed():
            self.announce()

    def announce(self) -> None:
        """Record that all agents know of a request."""
        if not self.announced and self.chooser is not None:
            self.chooser.on_review_announced()
        self.announced = True
