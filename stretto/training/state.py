"""What one agent trains: models, optimizers and the strategy, and how all that is written into a dictionary.

Checkpoints store the dictionary, and agents that join receive it. Its keys belong to the format of checkpoints.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import chain
from typing import Any, Final

from torch import nn
from torch.optim import Optimizer
from torch.optim.swa_utils import AveragedModel

from stretto.checkpoint.state_dict import (
    Stateful,
    group_indices,
    load_local_state_dict,
    local_state_dict,
    restore_groups,
    unsaved_buffers,
)
from stretto.core import Network
from stretto.core.arithmetic import is_finite
from stretto.errors import DataError, UsageError
from stretto.training.base_weights import BaseWeights
from stretto.training.blocking import run_blocking
from stretto.training.buckets.exchanged_models import ExchangedModels
from stretto.training.buckets.gradient_noise import GradientNoise
from stretto.training.buckets.model_buffers import BufferAverage, ModelBuffers
from stretto.training.frozen_weights import FrozenWeights
from stretto.training.model_state import (
    load_model_state,
    load_shared_part_state,
    load_unsaved_buffers,
    model_digest,
    shared_part_state,
    shared_state_dict,
)
from stretto.training.position import Position
from stretto.training.prepared_models import PreparedModels
from stretto.training.recorded_means import RecordedMeans
from stretto.training.served import ServedSynchronizer
from stretto.training.switch_request import SwitchRequest
from stretto.training.synchronizer import Synchronizer

_MAX_GROW_CALLS: Final = 100
"""How often the script is asked to add layers. The limit ends the search if the model never fits."""


class TrainingState:
    """Everything that an agent trains.

    Attributes:
        prepared: the objects of each ``prepare()`` call.
        own_parts: further objects whose state each agent saves for itself, such as a replay buffer.
        base_weights: the frozen weights of large models.
        followers: copies of the models that a framework keeps, and updates from their weights.
        is_split: whether this agent consists of several processes, each with a part of the models.
        tell_other_processes: lets them take part in what the loader of the first one is about to do: an
            ``"exchange"`` if one is due, the ``"last exchange"`` of a loop, a ``"wait"`` for the exchange in the
            background, or a ``"checkpoint"``. With several processes, it is ``_tell`` of
            :class:`stretto.parallel.replica.batches.BatchSender`.
        in_any_process: returns whether any process of this agent passes True. All of them call it together.
        requested_strategy: the strategy that the script passed to ``prepare()``.
        switch_request: the current strategy, and requests to change it.
        at_end_of_loop: a copy of schedulers and averages, from when a loop has ended until the next batch.
        recorded_means: results of ``agent.mean()``, for scripts that are resumed.
        own_random: whether each agent draws random numbers of its own for its samples. Runs that were saved without
            this rule go on without it.
        gradient_noise: measures how much the gradients of the agents have in common.
        local_steps: without ``agent.shard()``: the steps with local training until the last change of the strategy.
        tracked_as: the name of the run in trackers; empty if it has none.
        network: delay and bandwidth, as measured at the start.
    """

    def __init__(self, position: Position) -> None:
        self._position = position
        self.prepared: list[PreparedModels] = []
        self.own_parts: list[Stateful] = []
        self.followers: list[AveragedModel] = []
        self._grow_functions: list[Callable[[], object]] = []
        self._initial_param_groups: list[list[list[int]] | None] = []
        self._no_exchange = Synchronizer()
        self._frozen_weights: FrozenWeights | None = None
        self.base_weights = BaseWeights()
        self.is_split = False
        self.tell_other_processes: Callable[[str], None] = lambda event: None
        self.in_any_process: Callable[[bool], bool] = bool
        self.requested_strategy = ""
        self.switch_request = SwitchRequest()
        self.at_end_of_loop: list[Any] | None = None
        self.recorded_means = RecordedMeans()
        self.own_random = True
        self.gradient_noise = GradientNoise()
        self.local_steps = 0
        self.tracked_as = ""
        self.network = Network()

    # What is prepared

    def add(self, prepared: PreparedModels, grow: Callable[[], object] | None) -> None:
        """Add the objects of a ``prepare()`` call. ``grow`` adds the layers that the script adds during training."""
        self.prepared.append(prepared)
        if len(self.prepared) == 1:  # (strategies with local steps have only one call)
            self._frozen_weights = FrozenWeights(prepared.models)
        self._grow_functions += [grow] if grow is not None else []
        self._initial_param_groups = self._param_groups

    @property
    def only_prepared(self) -> PreparedModels:
        """The objects of the only ``prepare()`` call.

        Raises:
            UsageError: there was no call, or more than one.
        """
        if len(self.prepared) != 1:
            raise UsageError(
                f"prepare() was called {len(self.prepared)} times, and the strategy can be changed only if it was "
                "called once: give it all models and optimizers together"
            )
        return self.prepared[0]

    @property
    def models(self) -> list[nn.Module]:
        return [model for prepared in self.prepared for model in prepared.models]

    @property
    def exchanged_models(self) -> list[ExchangedModels]:
        """The models of each call, with the record of which parameters are exchanged."""
        return [prepared.models for prepared in self.prepared]

    @property
    def stateful(self) -> list[Stateful]:
        """The optimizers, schedulers and other objects that are no models."""
        return [part for prepared in self.prepared for part in prepared.others]

    @property
    def optimizers(self) -> list[Optimizer]:
        """The optimizers of all ``prepare()`` calls."""
        return [optimizer for prepared in self.prepared for optimizer in prepared.optimizers]

    @property
    def has_optimizers(self) -> bool:
        return any(prepared.optimizers for prepared in self.prepared)

    @property
    def has_schedules(self) -> bool:
        """Whether a prepared object may count steps, as a scheduler does. Optimizers and scalers are left out."""
        return any(len(prepared.others) > len(prepared.local_parts) for prepared in self.prepared)

    @property
    def weight_averages(self) -> list[Stateful]:
        """The prepared EMA objects that are not modules, if local steps make them differ between agents."""
        is_shared = self.synchronizer.keeps_weights_equal or self.is_split
        return [] if is_shared else self.prepared[0].weight_averages

    @property
    def local_parts(self) -> list[Stateful]:
        """The objects whose state differs between agents, such as optimizers that train an agent's own weights."""
        return [*(self.prepared[0].local_parts if self.synchronizer.trains_locally else ()), *self.own_parts]

    @property
    def synchronizer(self) -> Synchronizer:
        """The synchronizer of the first call. A strategy that exchanges between steps allows no further calls."""
        return self.prepared[0].synchronizer if self.prepared else self._no_exchange

    @property
    def parameter_server(self) -> ServedSynchronizer | None:
        """The same synchronizer, if the strategy uses parameter servers."""
        return self.prepared[0].parameter_server if self.prepared else None

    @property
    def exchanged_buffers(self) -> list[ModelBuffers | BufferAverage]:
        """The model buffers that are exchanged, such as the statistics of batch norm."""
        buffers = [prepared.synchronizer.model_buffers for prepared in self.prepared]
        return [found for found in buffers if found is not None]

    @property
    def waits_for_new_layout(self) -> bool:
        """Whether other parameters train than are exchanged, and only a full synchronization can change that."""
        return self.synchronizer.exchanges_between_steps and self.prepared[0].models.changed

    @property
    def steps_together(self) -> bool:
        """Whether all agents make each step together, so that their gradients need weights."""
        synchronizer = self.synchronizer
        return not synchronizer.trains_locally and not synchronizer.weights_differ

    def digest(self) -> str:
        """Return a checksum of all parameters and buffers."""
        return model_digest(self.models)

    @property
    def is_finite(self) -> bool:
        """Whether all trained weights are finite: those of this agent, and those that all agents share.

        Frozen weights may have any bits, such as 4-bit codes that are stored as bfloat16.
        """
        shared = self.synchronizer.shared_tensors()
        exchanged = {key for models in self.exchanged_models for key in models.exchanged}
        parameters = [p for p in self._parameters if p.requires_grad or id(p) in exchanged]
        shared_parameters = (shared[id(p)] for p in parameters if id(p) in shared)
        return all(is_finite(x.detach()) for x in chain(parameters, shared_parameters))

    def add_layers(self) -> bool:
        """Let the script add its next layers, which other agents already have. Returns whether it has added any."""
        before = len(self._parameters)
        for add_next in self._grow_functions:
            add_next()
        return len(self._parameters) > before

    def retry_with_more_layers[T](self, load: Callable[[], T]) -> T:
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

    # The state that all agents have in common

    def shared_state(self, run: str = "", *, within: bool = False) -> dict[str, Any]:
        """Return the state that all agents have in common, as plain values and tensors.

        Args:
            run: the name of the run in its checkpoints.
            within: whether this is in the middle of a step. Then buffers may have changed since all agents had the
                same.
        """
        shared = self.synchronizer.shared_tensors()
        for buffers in self.exchanged_buffers if within else ():
            shared |= buffers.shared_tensors()
        unsaved, local_parts = [unsaved_buffers(model) for model in self.models if within], self.local_parts
        return {
            "models": [shared_state_dict(model, shared) for model in self.models],
            "unsaved": [{name: shared.get(id(b), b) for name, b in found.items()} for found in unsaved],
            "stateful": [shared_part_state(part, part in local_parts) for part in self.stateful],
            "run": run,
            "members": list(self._position.members),
            "trained": [models.state() for models in self.exchanged_models],
            "grouped": [self._initial_param_groups, self._param_groups],
            **({} if self.at_end_of_loop is None else {"loop_end": self.at_end_of_loop}),
            **self.progress_state(),
        }

    def progress_state(self) -> dict[str, Any]:
        """Return the part of :meth:`shared_state` that is not in models, optimizers and the like."""
        chooser = self.switch_request.chooser
        return {
            "outers": self.synchronizer.shared_state(),
            "beside": self.synchronizer.stored_as,
            "network": [self.network.delay, self.network.rate],
            **self._position.state_dict(),
            "strategies": [self.requested_strategy, self.strategy_text],
            "switching": [self.switch_request.announced, self.local_steps],
            "learned": chooser.state() if chooser is not None else None,
            "means": self.recorded_means.state(),
            "own_random": self.own_random,
            **({"tracked": self.tracked_as} if self.tracked_as else {}),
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
            load_model_state(model, loaded)
        for model, loaded in zip(self.models, state.get("unsaved", ()), strict=False):
            load_unsaved_buffers(model, loaded)
        for models, exchange_state in zip(self.exchanged_models, state.get("trained", ()), strict=False):
            models.load(exchange_state)
        self.restore_param_groups(state)
        for part, loaded in zip(self.stateful, state["stateful"], strict=True):
            load_shared_part_state(part, loaded)
        self.at_end_of_loop = state.get("loop_end")
        renamed = dict(zip(state["members"], members, strict=True)) if members is not None else None
        self.load_progress_state(state, join=join, renamed=renamed)

    def load_progress_state(
        self, state: dict[str, Any], *, join: bool = False, renamed: dict[int, int] | None = None
    ) -> None:
        """Load what :meth:`progress_state` returned. Models and optimizers are loaded already.

        Args:
            join: whether this agent joins those that the state comes from.
            renamed: the present id of each former agent, if a run is resumed with the same number of agents.
        """
        self.switch_request.announced, self.local_steps = state["switching"]
        self.network = Network(*state["network"])
        self._position.on_state_loaded(state, join=join, renamed=renamed)
        same_kind = state["beside"] == self.synchronizer.stored_as  # (an agent that trains alone has no servers)
        self.synchronizer.load_shared_state(state["outers"] if same_kind else self.synchronizer.shared_state())
        self.mark_buffers_as_common()
        if self.switch_request.chooser is not None and state["learned"] is not None:
            self.switch_request.chooser.load(state["learned"])
        self.tracked_as = state.get("tracked", self.tracked_as)
        self.recorded_means.load(state.get("means", {}))
        self.own_random &= state.get("own_random", False)

    def mark_buffers_as_common(self) -> None:
        """Record that the present buffers are equal on all agents."""
        for buffers in self.exchanged_buffers:
            buffers.mark_shared()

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

        With ``strategy="auto"``, change only if the strategy of the checkpoint cannot be kept.

        Args:
            previous: the strategy that the script passed to ``prepare()`` before.
        """
        request = self.switch_request
        of_script = self.requested_strategy if self.requested_strategy != previous else ""
        wanted = of_script if request.chooser is None else request.chooser.after_resume()
        if wanted not in ("", request.strategy):
            request.request(wanted)
            request.announce()

    # The state of this agent alone

    def local_state(self) -> dict[str, Any]:
        """Return the state that belongs to this agent alone, as plain values and tensors."""
        frozen = None if self.synchronizer.keeps_weights_equal else self._frozen_weights
        return {
            "frozen": {} if frozen is None else frozen.state(),
            "averages": [part.state_dict() for part in self.weight_averages],
            "loose": run_blocking(self.synchronizer.local_state()),
            "parts": [local_state_dict(part) for part in self.local_parts],
            "owed": self.prepared[0].residuals.state() if self.prepared else [],
            "wanted": self.switch_request.wanted,
        }

    def load_local_state(self, states: Sequence[dict[str, Any]], *, scale: float) -> None:
        """Load what :meth:`local_state` returned.

        Args:
            states: the states of one or more former agents; several if the run now has fewer agents.
            scale: the number of agents now, divided by the number at that time. If it is not 1, this agent starts from
                the weights that all agents shared.
        """
        for state in states if self.prepared else ():
            self.prepared[0].residuals.load(state["owed"], scale)
        for part, part_state in zip(self.local_parts, states[0]["parts"] if states else (), strict=bool(states)):
            load_local_state_dict(part, part_state)
        if scale == 1 and states:
            self.switch_request.wanted = states[0]["wanted"]
            if self._frozen_weights is not None:
                self._frozen_weights.load(states[0].get("frozen", {}))  # (not in earlier releases)
            for part, part_state in zip(self.weight_averages, states[0].get("averages", ()), strict=False):
                part.load_state_dict(part_state)
            if states[0]["loose"] is not None:
                self.synchronizer.load_local_state(states[0]["loose"])
