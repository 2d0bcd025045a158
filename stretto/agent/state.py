"""The training state of one agent: models, optimizers, the progress in the data, and the strategy.

Checkpoints store it, and agents that join receive it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol, TypeVar

from torch import Tensor, nn

from stretto.agent.communication import run_blocking
from stretto.agent.model_state import load_unsaved_buffers, model_digest, shared_part_state, shared_state_dict
from stretto.agent.recorded_means import RecordedMeans
from stretto.checkpoint.state_dict import (
    Stateful,
    group_indices,
    load_local_state_dict,
    local_state_dict,
    restore_groups,
    unsaved_buffers,
)
from stretto.core import Network
from stretto.data import LeasedShard, Shard, ShardTracker
from stretto.errors import DataError
from stretto.training.buckets.exchanged_models import ExchangedModels
from stretto.training.buckets.gradient_noise import GradientNoise
from stretto.training.buckets.residuals import ResidualGradients
from stretto.training.switch_request import SkippedBatches, SwitchRequest
from stretto.training.synchronizer import Synchronizer

T = TypeVar("T")
_MAX_GROW_CALLS: Final = 100
"""How often the script is asked to add layers. The limit ends the search if the model never fits."""


class TunerState(Protocol):
    """What the automatic choice of strategies has learned; it is equal on all agents."""

    def state(self) -> Any: ...
    def load(self, state: Any) -> None: ...


class ExchangedBuffers(Protocol):
    """Model buffers, such as the statistics of batch norm, that are exchanged together with gradients or weights."""

    def shared_tensors(self) -> dict[int, Tensor]: ...
    def mark_shared(self) -> None: ...


class AgentState:
    """Everything that an agent trains, and how far it is.

    Attributes:
        models: the models given to ``prepare()``.
        exchanged_models: the same models, with the record of which parameters are exchanged.
        grow_functions: functions of the script that add the layers which it adds during the training.
        stateful: the optimizers, schedulers and other objects given to ``prepare()``.
        data: the shards, and how many batches were drawn from them.
        joined: whether this agent joined a training that had begun.
        catching_up: whether this agent has joined, and its script has not reached the epoch of the others yet, or is
            behind in a loop that these have ended.
        synchronizer: exchanges weights or delayed gradients; None if gradients are exchanged in each backward pass.
        local_parts: those of ``stateful`` whose state differs between agents, because each agent trains its own
            weights.
        requested_strategy: the strategy that the script passed to ``prepare()``.
        switch_request: the current strategy, and requests to change it.
        skipped_batches: batches that the script has skipped.
        residuals: what compression has left out, to be added to the next gradients.
        tuner: what was learned about strategies, with ``strategy="auto"``.
        recorded_means: results of ``agent.mean()``, for scripts that are resumed.
        gradient_noise: measures how much the gradients of the agents have in common.
        exchanged_buffers: returns the model buffers that are exchanged.
        local_steps: without ``agent.shard()``: the steps with local training until the last change of the strategy.
        steps: the steps of the run, of all agents together.
        network: delay and bandwidth, as measured at the start.
    """

    def __init__(self) -> None:
        self.models: list[nn.Module] = []
        self.exchanged_models: list[ExchangedModels] = []
        self.grow_functions: list[Callable[[], object]] = []
        self._initial_param_groups: list[list[list[int]] | None] = []
        self.stateful: list[Stateful] = []
        self.data = ShardTracker()
        self.joined = self.catching_up = False
        self.synchronizer: Synchronizer | None = None
        self.local_parts: list[Stateful] = []
        self.requested_strategy = ""
        self.switch_request = SwitchRequest()
        self.skipped_batches = SkippedBatches()
        self.residuals: ResidualGradients | None = None
        self.tuner: TunerState | None = None
        self.recorded_means = RecordedMeans()
        self.gradient_noise = GradientNoise()
        self.exchanged_buffers: Callable[[], Sequence[ExchangedBuffers]] = lambda: ()
        self.local_steps = 0
        self.steps = 0
        self.network = Network()

    def digest(self) -> str:
        """Return a checksum of all parameters and buffers."""
        return model_digest(self.models)

    @property
    def is_finite(self) -> bool:
        """Whether all weights are finite: those of this agent, and those that all agents share."""
        shared = self.synchronizer.shared_tensors() if self.synchronizer is not None else {}
        parameters = (p for model in self.models for p in model.parameters())
        return all(bool(x.isfinite().all()) for p in parameters for x in (p, shared.get(id(p), p)))

    @property
    def is_consistent(self) -> bool:
        """Whether the state belongs to one point of the training, so that it can be saved."""
        return self.synchronizer is None or self.synchronizer.is_consistent

    def add_layers(self) -> bool:
        """Let the script add its next layers, which other agents already have. Returns whether it has added any."""
        before = len(self._parameters)
        for add_next in self.grow_functions:
            add_next()
        return len(self._parameters) > before

    def retry_with_more_layers(self, load: Callable[[], T]) -> T:
        """Return ``load()``. While it raises DataError, let the script add its next layers, and try again."""
        for _ in range(_MAX_GROW_CALLS):
            try:
                return load()
            except DataError:
                if not self.add_layers():
                    raise
        return load()

    @property
    def _parameters(self) -> list[nn.Parameter]:
        return [p for models in self.exchanged_models for p in models.all]

    @property
    def strategy_text(self) -> str:
        """The current strategy as text.

        Further lines say which parameters are exchanged, if these are others than at the beginning.
        """
        masks = [models.exchange_mask for models in self.exchanged_models]
        return "\n".join([self.switch_request.strategy, *(masks if any(masks) else ())])

    @property
    def shards(self) -> list[Shard | LeasedShard]:
        """The shards of all loaders, in the order in which the script made them."""
        return self.data.shards

    @property
    def batches_drawn(self) -> int | None:
        """How many batches each agent has drawn; None if the data does not come from ``agent.shard()``."""
        return self.data.batches_drawn

    def shared_state(self, run: str, members: tuple[int, ...], *, within: bool = False) -> dict[str, Any]:
        """Return the state that all agents have in common, as plain values and tensors.

        Args:
            run: the name of the run in its checkpoints.
            members: the ids of the agents.
            within: whether this is in the middle of a step. Then buffers may have changed since all agents had the
                same.
        """
        shared = self.synchronizer.shared_tensors() if self.synchronizer is not None else {}
        for buffers in self.exchanged_buffers() if within else ():
            shared |= buffers.shared_tensors()
        unsaved = [unsaved_buffers(model) for model in self.models if within]
        return {
            "models": [shared_state_dict(model, shared) for model in self.models],
            "unsaved": [{name: shared.get(id(b), b) for name, b in found.items()} for found in unsaved],
            "stateful": [shared_part_state(part, part in self.local_parts) for part in self.stateful],
            "run": run,
            "members": list(members),
            "trained": [models.state() for models in self.exchanged_models],
            "grouped": [self._initial_param_groups, self._param_groups],
            **self.progress_state(),
        }

    def progress_state(self) -> dict[str, Any]:
        """Return the part of :meth:`shared_state` that is not in models, optimizers and the like."""
        return {
            "outers": self.synchronizer.shared_state() if self.synchronizer is not None else [],
            "beside": self._stored_as,
            "steps": self.steps,
            "network": [self.network.delay, self.network.rate],
            **self.data.state_dict(),
            "strategies": [self.requested_strategy, self.strategy_text],
            "switching": [self.switch_request.announced, self.local_steps],
            "learned": self.tuner.state() if self.tuner is not None else None,
            "means": self.recorded_means.state(),
        }

    def load_shared_state(
        self, state: dict[str, Any], *, join: bool = False, members: tuple[int, ...] | None = None
    ) -> None:
        """Load what :meth:`shared_state` returned.

        Args:
            join: whether this agent joins those that the state comes from.
            members: the present ids of the agents, if a run is resumed with the same number of agents. Each of them
                then also calls :meth:`load_local_state`.
        """
        for model, loaded in zip(self.models, state["models"], strict=True):
            model.load_state_dict(loaded)
        for model, loaded in zip(self.models, state.get("unsaved", ()), strict=False):
            load_unsaved_buffers(model, loaded)
        for models, exchange_state in zip(self.exchanged_models, state.get("trained", ()), strict=False):
            models.load(exchange_state)
        self.restore_param_groups(state)
        for part, loaded in zip(self.stateful, state["stateful"], strict=True):
            if loaded is not None:
                load_local_state_dict(part, loaded)
        renamed = dict(zip(state["members"], members, strict=True)) if members is not None else None
        self.joined |= join
        self.load_progress_state(state, join=join, renamed=renamed)

    def load_progress_state(
        self, state: dict[str, Any], *, join: bool = False, renamed: dict[int, int] | None = None
    ) -> None:
        """Load what :meth:`progress_state` returned. Models and optimizers are loaded already.

        Args:
            join: whether this agent joins those that the state comes from.
            renamed: the present id of each former agent, if a run is resumed with the same number of agents.
        """
        self.steps = state["steps"]
        self.switch_request.announced, self.local_steps = state["switching"]
        self.network = Network(*state["network"])
        self.data.load_state_dict(state, join=join, renamed=renamed)
        if self.synchronizer is not None:  # (an agent alone has no servers)
            same_kind = state["beside"] == self._stored_as
            self.synchronizer.load_shared_state(state["outers"] if same_kind else self.synchronizer.shared_state())
        self.mark_buffers_as_common()
        if self.tuner is not None and state["learned"] is not None:
            self.tuner.load(state["learned"])
        self.recorded_means.load(state.get("means", {}))

    @property
    def _stored_as(self) -> str:
        """The name of the kind of synchronizer in checkpoints. It does not depend on the name of the class."""
        return "NoneType" if self.synchronizer is None else self.synchronizer.stored_as

    def mark_buffers_as_common(self) -> None:
        """Record that the present buffers are equal on all agents."""
        for buffers in self.exchanged_buffers():
            buffers.mark_shared()

    def record_param_groups(self) -> None:
        """Record the parameter groups of the optimizers. Called after each ``prepare()``."""
        self._initial_param_groups = self._param_groups

    def restore_param_groups(self, state: dict[str, Any]) -> None:
        """Add the parameter groups that the script added during the training to its optimizers again.

        This is only possible if the optimizers started with the same groups as those of the loaded ``state``.
        """
        initial, current = state.get("grouped", ((), ()))
        if initial == self._initial_param_groups:
            for part, groups in zip(self.stateful, current, strict=True):
                restore_groups(part, groups, self._parameters)

    @property
    def _param_groups(self) -> list[list[list[int]] | None]:
        """For each optimizer the indices of its parameters, by group."""
        parameters = self._parameters
        return [group_indices(part, parameters) for part in self.stateful]

    def request_script_strategy(self, previous: str) -> None:
        """Change to the strategy of the script if it is another one than before the run was resumed.

        Args:
            previous: the strategy that the script passed to ``prepare()`` before.
        """
        if self.tuner is None and self.requested_strategy not in (previous, self.switch_request.strategy):
            self.switch_request.wanted, self.switch_request.announced = self.requested_strategy, True

    def reload_servers(self) -> None:
        """Send the state that was loaded from a checkpoint to the parameter servers, if there are any."""
        if self.synchronizer is not None:
            run_blocking(self.synchronizer.after_resume())

    def local_state(self) -> dict[str, Any]:
        """Return the state that belongs to this agent alone, as plain values and tensors."""
        return {
            "loose": run_blocking(self.synchronizer.local_state()) if self.synchronizer is not None else None,
            "parts": [local_state_dict(part) for part in self.local_parts],
            "owed": self.residuals.state() if self.residuals is not None else [],
            "wanted": self.switch_request.wanted,
        }

    def load_local_state(self, states: Sequence[dict[str, Any]], *, scale: float) -> None:
        """Load what :meth:`local_state` returned.

        Args:
            states: the states of one or more former agents; several if the run now has fewer agents.
            scale: the number of agents now, divided by the number at that time. If it is not 1, this agent starts from
                the weights that all agents shared.
        """
        for state in states:
            if self.residuals is not None:
                self.residuals.load(state["owed"], scale)
        for part, part_state in zip(self.local_parts, states[0]["parts"] if states else (), strict=bool(states)):
            load_local_state_dict(part, part_state)
        if scale == 1 and states:
            self.switch_request.wanted = states[0]["wanted"]
            if self.synchronizer is not None and states[0]["loose"] is not None:
                self.synchronizer.load_local_state(states[0]["loose"])
