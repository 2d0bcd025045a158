"""The parts of an agent, and how they are connected."""

from __future__ import annotations

import socket
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import ClassVar

from torch import nn

from stretto.agent import explicit, implicit
from stretto.agent.checks.consistency_reports import ConsistencyReporter
from stretto.agent.checks.early_steps import EarlySteps
from stretto.agent.checks.every_step import stop_calling
from stretto.agent.checks.local_steps import UpdatesByHand
from stretto.agent.checks.mixed_residuals import MixedResiduals
from stretto.agent.checks.replaced_optimizers import OptimizerCheck
from stretto.agent.checks.same_samples import SameSamples
from stretto.agent.checks.unmarked_accumulation import UnmarkedAccumulation
from stretto.agent.checks.unprepared_training import UnpreparedTraining
from stretto.agent.combining import patches
from stretto.agent.combining.values import Values
from stretto.agent.loaders import Loaders
from stretto.agent.metrics import MetricsLogger
from stretto.agent.peers import Connected
from stretto.agent.prepare.synchronizers import Synchronizers
from stretto.agent.probation import HangWatch
from stretto.agent.saving.checkpointing import RunCheckpointer
from stretto.agent.saving.state_transfer import StateTransfer
from stretto.agent.setup_values import SetupValues
from stretto.agent.split_models import Replica
from stretto.agent.switching.switcher import StrategySwitcher
from stretto.checkpoint.saver import Saver
from stretto.communicator import Communicator
from stretto.communicator.channel import Channel
from stretto.communicator.session import world_of
from stretto.communicator.session.missed_calls import NOT_SYNCHRONIZED
from stretto.core import Member, Network, World
from stretto.core.event_log import EventLog
from stretto.core.logging import logger
from stretto.core.world import name_of
from stretto.errors import Disagreement, Diverged, UsageError
from stretto.launch.endings import Ending, save_ending
from stretto.membership.next_view import WaitingPlace, waiting_place
from stretto.training.buckets.bucket import BUCKET_BYTES, Requests
from stretto.training.guesses import Guesses
from stretto.training.peers import Peers
from stretto.training.position import Position
from stretto.training.prepared_models import PreparedModels
from stretto.training.state import TrainingState
from stretto.training.step import Step


class AgentComponents:
    """Creates the parts of an agent. Each part uses only parts that were created before it.

    The exception is the step, which reaches checkpoints and changes of the strategy through this object: it implements
    :class:`stretto.training.services.Services`.

    Args:
        channel: leads to the communicator; None if there are no other agents.
        saver: writes checkpoints, if the launcher asked for them.
        trace: the event log of an agent without a channel.
        track: the trackers that the run writes to, as text.
        is_explicit: whether the script has asked the agent to guess nothing.
        needs_same_build: whether all agents need the same build of PyTorch, and not only the same release.

    Attributes:
        guesses: answers what only the stack or the heap of the script could tell.
        link: how the agents communicate; ``"none"`` if there are no others.
        label: the number that the launcher gave to this agent.
        server_count: the number of parameter servers that the run was started with.
        replica: the other processes of this agent, if it has several.
        launcher_folder: where the launcher reads how this agent has ended, if it does.
        modules: the models given to ``prepare()``, as the script has them.
        loss_observers: called with the loss of each batch that the script reports.
        finish_observers: called when the agent has finished and saved the training, with whether it has rank 0.
        metrics_logger: writes metrics to the event log, if there is one.
    """

    bucket_bytes: ClassVar[int] = BUCKET_BYTES
    step_class: ClassVar[type[Step]] = Step

    def __init__(
        self,
        channel: Channel | None,
        saver: Saver | None,
        trace: Path | None = None,
        track: str = "",
        *,
        is_explicit: bool = False,
    ) -> None:
        self.known_network: Network | None = None
        self.is_explicit = is_explicit
        self.needs_same_build = True
        self.guesses: Guesses = explicit if is_explicit else implicit
        self.link, self.label = (channel.link, channel.participant.label) if channel else ("none", 0)
        world = world_of(channel.view).agents if channel else World(0, (Member(0, "here", 0, ()),))
        self.server_count = len(channel.view.members) - world.size if channel else 0
        self.replica: Replica | None = None
        self.launcher_folder: Path | None = None
        self.modules: list[nn.Module] = []
        self.finish_observers: list[Callable[[bool], None]] = []
        self.event_log = event_log = EventLog(channel.event_log if channel else trace, self.label, agents=world.size)
        machine = socket.gethostname()
        event_log.event(
            "join", epoch=world.number, agents=world.size, hosts=world.hosts, link=self.link, machine=machine
        )

        uid = channel.participant.uid if channel else world.uids[0]
        self.position = position = Position(world, uid, alone=channel is None)
        self._status = channel.round_status if channel else None
        if channel and position.is_waiting and not channel.round_status.waiting_place.view:
            channel.round_status.set_waiting_place(waiting_place(channel.view, self.label))
        self.communicator = communicator = Communicator(channel) if channel else None
        self.peers = peers = Connected(position, communicator) if communicator else Peers(position)
        self.state = state = TrainingState(position)
        self.step = step = self.step_class(position, state, peers, self, self.guesses, event_log)
        self.loaders = Loaders(position, state, peers, step)
        self.values = Values(position, state, step.weight, self.loaders.evaluations, self.peers_for)
        self.synchronizers = Synchronizers(position, state, peers, step, communicator, self.bucket_bytes)
        self.switcher = StrategySwitcher(position, state, peers, step, self.synchronizers, self.loaders, event_log)
        self.checkpointer = RunCheckpointer(
            saver,
            position,
            state,
            peers,
            communicator,
            self.switcher,
            event_log,
            logger.info,
            self._on_resumed,
        )
        self.setup_values = SetupValues(position, communicator)
        create_own_batches = explicit.OwnBatches if is_explicit else implicit.OwnBatches
        self.own_batches = create_own_batches(position, state, step, self.checkpointer)
        self.state_transfer = StateTransfer(position, state, step, self.checkpointer)

        self.consistency_reporter = ConsistencyReporter(position, state)
        self.optimizer_check = OptimizerCheck(state, peers, self.guesses)
        self.early_steps = EarlySteps(position, self.checkpointer)
        self.same_samples, self.updates_by_hand = SameSamples(position, state), UpdatesByHand(position, state)
        self._checks: list[object] = [
            self.same_samples,
            self.optimizer_check,
            MixedResiduals(position, state),
            UnmarkedAccumulation(position, state, lambda: self.saves_checkpoints and step.loops.current.agent_saves),
            UnpreparedTraining(position, self.modules, self.guesses),
        ]
        self._unsynchronized_call: UsageError | None = None
        self.loss_observers: list[Callable[[float], None]] = []
        self.metrics_logger = MetricsLogger(position, state, peers, event_log, self.link)
        self.metrics_logger.start_tracking(track, communicator.track if communicator else None)
        if event_log.enabled:
            self.loaders.meters.append(self.metrics_logger.meter)

    def take_over_process(self) -> None:
        """This process is one of several agents: its random generators, layers and metrics depend on that."""
        self.loaders.random_numbers.has_others = True
        patches.start(self.values)
        if not self.is_explicit:
            self._checks.append(implicit.UnpreparedFollowers(self.position, self.state, self.modules))

    def leave_process_to_script(self) -> None:
        """Undo :meth:`take_over_process`, and check nothing of the script's loop: it is distributed by itself."""
        self.step.is_set_up_by_script, self.loaders.random_numbers.has_others = True, False
        patches.stop(self.values)
        stop_calling(*self._checks)

    def meet_others(self) -> None:
        """Begin to exchange with the other agents, if there are any."""
        if self.communicator is not None:
            self.communicator.set_state_provider(self.state_transfer)
            self.communicator.make_step_report = self.consistency_reporter
            self.communicator.batches_trained = self.consistency_reporter.batches_trained
        self.step.on_members_changed(self.peers.enter_world())

    def watch_for_hangs(self, patience: float) -> None:
        """End this process if it joins the others later, and then hangs. See :class:`HangWatch`."""
        assert self.communicator is not None
        name, before_exit = name_of(self.label), partial(self.tell_launcher, failed=True)
        watch = HangWatch(name, self.position, self.peers, self.communicator, self.guesses, patience, before_exit)
        self.state_transfer.on_first_join = watch.start

    def tell_launcher(self, *, failed: bool, is_turned_away: bool = False) -> None:
        """Write how the script leaves the training."""
        position = self.position
        is_outside = position.is_waiting or self.waiting_place is not None or is_turned_away
        ending = Ending(position.run_steps, position.world.labels[0], failed, position.joined or is_outside)
        save_ending(self.launcher_folder, self.label, ending)

    @property
    def waiting_place(self) -> WaitingPlace | None:
        """Where this agent stands if the others train without it; None if it is a member."""
        place = self._status.waiting_place if self._status is not None else None
        is_outside = place is not None and (self.position.is_waiting or place.view > self.position.world.number)
        return place if is_outside else None

    def measure_network(self) -> Network:
        if self.known_network is None:
            return self.peers.measure_network()
        self.peers.set_network(self.known_network)
        return self.known_network

    def peers_for(self, call: str) -> Peers:
        """Return the peers for a call that the script makes between two steps, such as ``agent.mean()``.

        An agent has none after it has left, or while its script is behind: the others have made the call long ago.

        Raises:
            UsageError: the agents are not in step, because they use parameter servers.
        """
        if not self.peers.is_connected or self.position.catching_up:
            return Peers(self.position)
        synchronizer = self.state.synchronizer
        if synchronizer.asynchronous and synchronizer.weights_differ:
            self._unsynchronized_call = UsageError(f"{call}: {NOT_SYNCHRONIZED}")
            raise self._unsynchronized_call
        self.step.wait_for_exchange()
        return self.peers

    def leave_others(self, error: BaseException | None, *, finished: bool, with_others: bool) -> None:
        """Stop to exchange with the other agents.

        If the training has diverged, or the agents differ, all agents end with the same error. Then this agent is not
        reported as lost.

        Args:
            error: what ended the script.
            finished: whether the script has ended, so that the others need not train on.
            with_others: whether it has ended where the scripts of the others end. That counts if it has no loader.
        """
        assert self.communicator is not None and isinstance(self.peers, Connected)
        stop_calling(*self._checks)
        patches.stop(self.values)
        if error is not None and error is self._unsynchronized_call:
            self.communicator.report_unsynchronized_call(str(error).split(":", 1)[0])
        self.peers.leave(
            failed=error is not None and not isinstance(error, Diverged | Disagreement),
            finished=finished and self.has_trained(with_others=with_others),
        )

    def has_trained(self, *, with_others: bool) -> bool:
        """Whether the script, which ends, has done its training. See :meth:`leave_others` for the argument."""
        return self.step.end_of_run.has_finished if self.position.data.shards else with_others

    # The services of the step

    @property
    def saves_checkpoints(self) -> bool:
        return self.checkpointer.saves_checkpoints

    def checkpoint_requests(self) -> Requests:
        return self.checkpointer.checkpoint_requests()

    def _on_resumed(self) -> None:
        self.step.skipped_batches.forget_current_batch()
        self.early_steps.on_resumed()

    def checkpoint_is_worthwhile(self) -> bool:
        return self.checkpointer.checkpoint_is_worthwhile()

    def resume(self) -> bool:
        return self.checkpointer.resume()

    def on_checkpoint_requests(self, requests: Requests) -> None:
        self.checkpointer.on_checkpoint_requests(requests)

    def save_if_due(self, *, within_step: bool = False) -> None:
        self.checkpointer.save_if_due(within_step=within_step)

    def after_step_without_loader(self) -> None:
        self.own_batches.after_step()

    def add_last_checkpoint(self, error: Diverged) -> Diverged:
        return self.checkpointer.add_last_checkpoint(error)

    def switch_if_due(self) -> None:
        self.switcher.switch_if_due()

    def exchange_new_parameters(self, prepared: PreparedModels) -> None:
        self.switcher.exchange_new_parameters(prepared)
