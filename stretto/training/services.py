"""What the step needs from the layer above it."""

from __future__ import annotations

from typing import Protocol

from stretto.errors import Diverged
from stretto.training.buckets.bucket import Requests
from stretto.training.prepared_models import PreparedModels


class Services(Protocol):
    """Checkpoints and changes of the strategy, which need a real process.

    :class:`stretto.agent.components.AgentComponents` implements it, and passes each call on to
    :mod:`stretto.agent.saving` or :mod:`stretto.agent.switching.switcher`.
    """

    @property
    def saves_checkpoints(self) -> bool:
        """Whether this run writes checkpoints."""

    def checkpoint_requests(self) -> Requests:
        """Return what this agent tells the others about checkpoints in the next exchange."""

    def on_checkpoint_requests(self, requests: Requests) -> None:
        """An exchange has told all agents the same about checkpoints."""

    def checkpoint_is_worthwhile(self) -> bool:
        """Return whether to save while there is nothing to train."""

    def resume(self) -> bool:
        """Load the newest checkpoint, at the first call only. It waits for the other agents."""

    def save_if_due(self, *, within_step: bool = False) -> None:
        """Save a checkpoint if the agents have agreed on one, unless ``within_step``. It may wait for the others."""

    def after_step_without_loader(self) -> None:
        """A script that draws its own batches has made a step: save or resume before its next one, if that is due."""

    def add_last_checkpoint(self, error: Diverged) -> Diverged:
        """Return the error with the name of the last checkpoint in its message."""

    def switch_if_due(self) -> None:
        """Change the strategy if an agent has asked for that. It may wait for the other agents."""

    def exchange_new_parameters(self, prepared: PreparedModels) -> None:
        """Lay the buckets out anew, and exchange the parameters that have just got their first gradient."""
