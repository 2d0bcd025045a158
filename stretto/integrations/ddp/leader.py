"""The agent of a machine, which the first rank of the machine runs. With slices, each rank runs one."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

from stretto.agent.join import join
from stretto.autotune import Auto
from stretto.core import Strategy
from stretto.errors import Disagreement, UsageError
from stretto.hooks.shared.checksum import checksum
from stretto.hooks.shared.manual_edits import ManualEdits
from stretto.integrations.ddp import outer_state
from stretto.integrations.ddp.commands import lost_error
from stretto.integrations.ddp.machines import Machine
from stretto.integrations.ddp.stand_ins import StandIns
from stretto.membership.standing import Standing, save_standing
from stretto.strategies.traits import averages_in_backward
from stretto.training.clock import Clock
from stretto.training.local.frozen_layers import FrozenLayers, keeps_own_weights
from stretto.training.local.own_edits import any_agent_has_own_edits
from stretto.training.model_state import model_digest

_SYNCHRONIZING: Final = "an evaluation or a checkpoint of rank 0"
_FROZEN_STEPS: Final = 8
"""A layer counts as frozen if no optimizer step has trained it for this number of steps."""


class Leader:
    """Exchanges the stand-ins of one machine with the other machines.

    Attributes:
        agent: its steps are those of the script.
        steps: the steps since :meth:`prepare`.
    """

    def __init__(self, machine: Machine, strategy: Strategy | Auto) -> None:
        threads = torch.get_num_threads()
        self.agent = join(environ=machine.agent_environment)
        self.agent.loop.leave_setup_to_script()
        torch.set_num_threads(threads)  # (all ranks compute alike, as under torchrun)
        self._machine, self._strategy, self._clock = machine, strategy, Clock()
        self._labels = range(int(machine.agent_environment["STRETTO_SIZE"]))
        self.steps = self._looked_for_frozen = 0
        self._frozen_edits = ManualEdits([])
        self._has_stepped = False
        """Whether an optimizer of the script has made a step since the last call of :meth:`end_steps`."""
        self._start_time = self._waited_before = 0.0
        self._check_members()

    def prepare(self, stand_ins: StandIns, scalers: Sequence[torch.amp.GradScaler]) -> None:
        """Begin to exchange. DDP has given all ranks the same weights, and no optimizer has changed them yet.

        Raises:
            Disagreement: the weights of the machines differ.
        """
        agent, strategy, models = self.agent, self._strategy, stand_ins.models
        self._stand_ins, self._frozen_edits = stand_ins, ManualEdits([], stand_ins.frozen, rotates=False)
        self._frozen_layers = FrozenLayers([p for p, _ in stand_ins.parameters])
        peers = agent.loop.peers_for("the first backward()")
        peers.broadcast_tensors([b for model in models for b in model.buffers()])
        if not peers.are_equal(model_digest(models).encode()):
            self._check_members()
            raise Disagreement(
                "the machines begin with different weights: load a checkpoint on all ranks, or before the model is "
                "wrapped in DistributedDataParallel"
            )
        is_like_ddp = isinstance(strategy, Strategy) and averages_in_backward(strategy)
        chosen: Any = strategy
        agent.prepare(*models, self._clock, *scalers, strategy=chosen, buffers="broadcast" if is_like_ddp else "mean")
        agent.weigh(self._machine.share_of_ranks)
        outer_state.restore(agent, self._machine)
        self._start_time = time.monotonic()
        self._waited_before = agent.report().waiting
        is_supervised = os.environ.get("STRETTO_STATE") and os.environ.get("STRETTO_RANK")  # (by stretto run --hosts)
        if is_supervised and not self._machine.slice_index:
            save_standing(Path(os.environ["STRETTO_STATE"]), int(os.environ["STRETTO_RANK"]), Standing("member", 0))
        self._check_members()

    @property
    def trains_locally(self) -> bool:
        """Whether each machine trains its own weights between two exchanges."""
        return self.agent.loop.strategy_of(self._stand_ins.models[0]).signal == "pseudo_gradient"

    def exchange_gradients(self, reached: Sequence[bool]) -> list[bool]:
        """Replace the gradients of the machine by the mean of all machines. Return which parameters have one.

        Args:
            reached: for each parameter, whether it belongs to a model of this backward pass.
        """
        pairs = self._stand_ins.parameters
        for (p, stand_in), is_reached in zip(pairs, reached, strict=True):
            if is_reached and p.grad is not None and p.grad.is_sparse:
                raise UsageError(
                    f"{self.agent.strategy} cannot exchange sparse gradients: use sparse=False, or a strategy with "
                    "local steps, such as diloco"
                )
            stand_in.grad = p.grad.detach() if is_reached and p.grad is not None else None
        self.agent.release()
        self._check_members()
        has_mean = [is_reached and s.grad is not None for (_, s), is_reached in zip(pairs, reached, strict=True)]
        for (p, stand_in), is_set in zip(pairs, has_mean, strict=True):
            mean, stand_in.grad = stand_in.grad, None
            if is_set and mean is not None:
                p.grad = (torch.empty_like(p) if p.grad is None else p.grad).copy_(mean)
        return has_mean

    def end_steps(self, steps: int) -> None:
        """Make the exchanges that the strategy has until the script has made ``steps`` steps."""
        while self.steps < steps:
            # Without an optimizer, only the clock shows that the script changes its weights in each step.
            edits = None if self._has_stepped else self.agent.loop.edits
            if edits is not None:
                edits.compare()
            self._clock.step()
            if edits is not None and edits is self.agent.loop.edits:  # (``auto`` may have changed the strategy)
                edits.record()
            self.steps += 1
            self._check_members()
        self._has_stepped = False

    def synchronize(self, steps: int) -> bool:
        """Give all machines the same weights, after this number of steps. Return False if nothing may be exchanged.

        That is so if the script has written other weights on some machine, which it is about to evaluate or save.
        Otherwise the strategy averages what was trained. Frozen parameters that follow the trained ones are averaged
        exactly. Weights that are equal already, because all ranks have loaded them, stay as they are.
        """
        peers, trained = self.agent.loop.peers_for(_SYNCHRONIZING), [x for _, x in self._stand_ins.parameters]
        tells = self._machine.rank == 0
        if self._in_any_slice(self._edits and any_agent_has_own_edits(self._edits, peers, _SYNCHRONIZING, tells=tells)):
            return False
        if not self.trains_locally or self._in_any_slice(self._find_different(trained)):
            self.end_steps(steps)
            self.agent.loop.synchronize_weights()
        if self.trains_locally and (different := self._find_different([*trained, *self._stand_ins.frozen])):
            for edits in self._edits:  # (all ranks may have loaded weights, which no exchange has seen yet)
                edits.compare()
            self.agent.loop.peers_for(_SYNCHRONIZING).average_tensors(different)
            for edits in self._edits:
                edits.record()
        self._check_members()
        return True

    def _in_any_slice(self, found: object) -> bool:
        """Return whether any leader of this machine has found something, so that all slices are treated alike."""
        self._check_members()
        return self._machine.in_any_slice(bool(found))[0]

    def _find_different(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        """Return those of the tensors that are not equal on all machines."""
        own = [checksum(x.detach()) for x in tensors]
        found = self.agent.loop.peers_for(_SYNCHRONIZING).gather(own, _SYNCHRONIZING)
        self._check_members()
        return [x for x, *checksums in zip(tensors, *found, strict=True) if len(set(checksums)) > 1]

    # Weights that the script writes

    def before_optimizer_step(self) -> None:
        if self._edits and keeps_own_weights(self.agent.strategy):
            self._mark_frozen_layers(self._edits[0])
        for edits in self._edits:
            edits.compare()

    def _mark_frozen_layers(self, edits: ManualEdits) -> None:
        """Ask for the exact mean of layers that the script has frozen. Their stand-ins do not show that."""
        pairs = self._stand_ins.parameters
        self._frozen_layers.with_gradient.update(index for index, (p, _) in enumerate(pairs) if p.requires_grad)
        if self.steps >= self._looked_for_frozen + _FROZEN_STEPS:
            self._looked_for_frozen = self.steps
            frozen = {id(pairs[index][1]) for index in self._frozen_layers.pop_newly_frozen()}
            edits.mark(index for index, stand_in in enumerate(edits.parameters) if id(stand_in) in frozen)

    def after_optimizer_step(self) -> None:
        """Whatever changes weights from now until the next step is an edit."""
        self._has_stepped = True
        for edits in self._edits:
            edits.count_step()
            edits.record()

    @property
    def has_written_weights(self) -> bool:
        """Whether the script has made a one-time edit on this machine since its last step."""
        return not all(habit.is_usual for edits in self._edits for habit in edits.find_untrained().values())

    @property
    def _edits(self) -> list[ManualEdits]:
        """With local steps: what finds edits of the trained parameters, and of the frozen ones."""
        edits = self.agent.loop.edits
        return [] if edits is None else [edits, self._frozen_edits]

    def measure(self) -> tuple[float, float]:
        """Return the seconds since :meth:`prepare`, and those in which this machine has waited for the others."""
        return time.monotonic() - self._start_time, self.agent.report().waiting - self._waited_before

    def _check_members(self) -> None:
        if lost := sorted(set(self._labels) - set(self.agent.members.labels)):
            raise lost_error(f"machine {lost[0]}")
        if self.agent.is_waiting:
            raise lost_error("another machine")
