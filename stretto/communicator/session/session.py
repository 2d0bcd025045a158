"""The session: one agent's part in the run, and the only object that keeps state from step to step.

A round of the training processes consists of one exchange for each bucket, which works on a copy of the input. No
message commits a round. An exchange can finish only when all agents have taken part, so whoever finishes an exchange of
round k + 1 knows that all agents have finished round k. Until then the results of round k are kept, and the training
process's own memory keeps the inputs of the round in progress. Large results are written where the training process
reads them and may change them. No copy of these is kept, so the round ends only when all agents have them. Results
that arrive compressed are kept so, and decoded when the round ends.

When the members change, :meth:`Session.freeze` ends all exchanges and reports what is finished.
:meth:`Session.enter_view` continues from the reports of all members. If the survivors together have all results of the
oldest unfinished round, they send each other what is missing. Otherwise they repeat the round. So either all agents
apply a round or none does.

An agent that joins takes part in one round with weight zero, while it receives the training state (see
:mod:`stretto.collectives.state_transfer`). Then it continues like the others.

The session does no I/O and has no clock. It runs in the communicator process of a real agent, and in the event loop of
a simulated one.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from torch import Tensor

from stretto.communicator.session import views
from stretto.communicator.session.bucket_codecs import RankInfo
from stretto.communicator.session.checkpoint_transfer import CheckpointTransfer, TransferPlan
from stretto.communicator.session.exchange_runner import ExchangeRunner, to_stretto_error
from stretto.communicator.session.finished_agents import FinishedAgents
from stretto.communicator.session.gradient_transfers import GradientTransfers
from stretto.communicator.session.interfaces import SessionContext, TrainerCallbacks
from stretto.communicator.session.interrupted_round import InterruptedRound, round_to_repeat
from stretto.communicator.session.missed_calls import MissedCalls, TrainerPosition
from stretto.communicator.session.peer_averaging import PeerAverager
from stretto.communicator.session.round_exchanges import RoundExchanges
from stretto.communicator.session.rounds import ExchangeRequest, Result, Round, write_result
from stretto.communicator.session.servers import CreateTraffic, NoTraffic, ServedTraffic
from stretto.communicator.session.shutdown import Shutdown
from stretto.communicator.session.state_transfer import StateTransfer
from stretto.communicator.session.step_comparison import StepComparison
from stretto.communicator.session.views import BatchHolders
from stretto.core import Network, Payload, Strategy
from stretto.core.features import load_feature
from stretto.core.round import BucketLayout, RoundResult
from stretto.errors import DataError, StrettoError
from stretto.membership.interrupted_round import resolve
from stretto.membership.messages import Report, View


class Session:
    """One agent in a run.

    Args:
        uid: the agent's uid.
        context: connects the session to its process.
        trainer: receives results, and requests for the training state.
        create_traffic: replaces the traffic with parameter servers; simulations pass their own.
    """

    def __init__(
        self, uid: int, context: SessionContext, trainer: TrainerCallbacks, create_traffic: CreateTraffic | None = None
    ) -> None:
        self._uid, self._context, self._trainer = uid, context, trainer
        self._exchange_runner = ExchangeRunner(context)
        self._peer_averager = PeerAverager(context, trainer, self._exchange_runner.meter, self.fail)
        self._create_traffic = create_traffic
        self._server_traffic: NoTraffic | ServedTraffic = NoTraffic()
        self._error: StrettoError | None = None
        self._view: View | None = None
        self._rank = 0
        self._frozen = False
        self._agent_waiting_to_join = False
        self._paused = False
        self._round_number = 1
        self._round: Round | None = None
        self._has_state = True
        self._prepare_hash = hashlib.blake2s(digest_size=8)
        self._strategy = ""
        self._awaits_new_strategy = False
        self._labels: dict[int, int] = {}
        self._batch_holders = BatchHolders(uid)
        self._shutdown: Shutdown | None = None
        self._has_finished = False
        self._state_transfer = StateTransfer(context, trainer, self.fail)
        self._checkpoint_transfer = CheckpointTransfer(uid, context, trainer, self._is_exchanging, self.fail)
        self._interrupted_round = InterruptedRound(context, self._exchange_runner, self._bucket_received)
        self._step_comparison = StepComparison(context, self._on_disagreement)
        self._finished_agents = FinishedAgents(uid, context)
        self._missed_calls = MissedCalls(context, self._step_comparison)
        self.gradient_transfers = GradientTransfers(context, lambda error: self.fail(to_stretto_error(error)))
        self._round_exchanges = RoundExchanges(
            context,
            trainer,
            self._exchange_runner,
            self._step_comparison,
            on_result=self._bucket_finished,
            on_compared=self._finish_if_complete,
            on_left_behind=self._on_left_behind,
            fail=self.fail,
        )

    # Called by the training process

    def set_strategy(self, strategy: str) -> None:
        """The training process uses this strategy from its next round on."""
        self._strategy = strategy

    def update_position(self, position: TrainerPosition) -> None:
        """The training process is at ``position``. Only sent where agents also exchange between rounds."""
        inside = self._view is not None and self._has_state and not self._frozen and self._error is None
        self._missed_calls.update_position(position, inside=inside)

    def submit(self, request: ExchangeRequest[Tensor]) -> None:
        """Carry out a request. The result is given to the ``trainer``."""
        if self._error is not None:
            self._trainer.failed(request.number, self._error)
            return
        if request.operation == "average_with_peers":
            self._peer_averager.submit(request)
            return
        if request.required_to_join:
            self._prepare_hash.update(request.text.encode())
        if (self._view is None or self._awaits_new_strategy) and not request.barrier:
            self._return_input(request, RoundResult(0, not_in_world=True))
            return
        if self._round is None:
            if self._view is not None and not self._frozen:
                self._round_number = max(self._round_number, request.round)
            self._round = Round(self._round_number, request.count, request.barrier)
            if self._agent_waiting_to_join and request.barrier and self._view is not None and not self._frozen:
                self._paused = True
                self._context.waiting_at_barrier(self._round_number)
        self._round.requests[request.index] = request
        if self._awaits_new_strategy:
            self._awaits_new_strategy = False
            self._request_state()
        if self._view is None:
            if self._round.all_requested:
                self._context.request_to_join(self.prepare_checksum)
        elif self._round.left_behind:
            self._on_left_behind(self._round)
        elif not (self._frozen or self._paused):
            self._start_exchange(self._round, request)
            self._finish_if_complete()

    def snapshot_ready(self, snapshot: Tensor) -> None:
        """The training process has taken a snapshot (uint8) of its state as it was before the current round."""
        if self._round is None or not self._round.snapshot_requested:
            return  # this agent was removed from the view in the meantime
        self._state_transfer.set_snapshot(snapshot, self._round.number)
        if not self._frozen and self._view is not None:
            self._state_transfer.send_snapshot(self._view, self._rank)
            self._finish_if_complete()

    def memory_ready(self, memory: Tensor) -> None:
        """The training process has allocated memory for the state that another agent offered."""
        self._state_transfer.set_memory(memory)

    def state_loaded(self) -> None:
        """The training process has loaded the state."""
        self._has_state = True
        self._context.event("healed", round=self._round_number, nbytes=self._state_transfer.finish())
        if self._frozen:
            self._context.update_report(self.freeze())
        else:
            self._finish_if_complete()

    def configure_group(
        self, group: int, strategy: Strategy, layouts: Sequence[BucketLayout] = (), reset: bool = False
    ) -> None:
        """Average the buckets of ``group``, which have these layouts, as ``strategy`` says.

        ``reset``: forget the state of their codecs.
        """
        if reset:
            self._exchange_runner.remove_group(group)
        self._exchange_runner.configure_group(group, strategy, layouts)
        self._peer_averager.configure_group(group, strategy, layouts)

    def start_serving(
        self, spec: bytes, layouts: Sequence[BucketLayout], values: Sequence[Tensor], start_round: int = 0
    ) -> None:
        """Let parameter servers hold the parameters."""
        if isinstance(before := self._server_traffic, NoTraffic):
            create: CreateTraffic = self._create_traffic or load_feature("server traffic")
            self._server_traffic = create(
                self._uid, self._context, self._trainer, self._exchange_runner.meter, self.fail
            )
            before.tell_worlds(self._server_traffic)
        self._served.start_serving(spec, layouts, values, start_round)

    def stop_serving(self) -> None:
        """Let parameter servers forget the parameters."""
        self._served.stop_serving()

    def push(
        self,
        number: int,
        weights: Sequence[float],
        lease: int,
        hyper: tuple[float, ...],
        parts: Sequence[Payload],
    ) -> None:
        """Push gradients to parameter servers."""
        if self._error is not None:
            self._trainer.failed(number, self._error)
        else:
            self._served.push(number, weights, lease, hyper, parts)

    def ask_servers(self, number: int, operation: str, tensor: Tensor, clock: int = 0) -> None:
        """Send another request to parameter servers."""
        if self._error is not None:
            self._trainer.failed(number, self._error)
        else:
            self._served.ask_servers(number, operation, tensor, clock)

    @property
    def _served(self) -> ServedTraffic:
        assert not isinstance(self._server_traffic, NoTraffic)
        return self._server_traffic

    def start_transfer(self, number: int, plan: TransferPlan, memory: Tensor) -> None:
        """Send and receive own states for a checkpoint; see :class:`CheckpointTransfer`."""
        self._checkpoint_transfer.start(number, plan, memory)
        if self._view is None or self._error is not None:
            self._checkpoint_transfer.end()

    def hurry_transfer(self) -> None:
        """The training process waits for that transfer."""
        self._checkpoint_transfer.hurry()

    def _is_exchanging(self) -> bool:
        return self._round is not None or self._server_traffic.is_waiting

    def state_dict(self) -> dict[str, Any]:
        """Return the state of codecs, peer averaging and parameter servers, as plain values.

        Call this between two rounds.
        """
        return {
            "codecs": self._exchange_runner.codec_states(),
            "mixings": self._peer_averager.codec_states(),
            "slots": self._server_traffic.state_dict(),
        }

    def load_state_dicts(self, states: Sequence[dict[str, Any]], scale: float) -> None:
        """Load what one agent's :meth:`state_dict` returned, or those of several.

        Args:
            scale: how many agents there are now for each agent of ``states``. Only if it is 1 is the state of peer
                averaging loaded.

        Raises:
            DataError: a state does not fit the model or this version.
        """
        try:
            codecs, peers, servers = ([part[key] for part in states] for key in ("codecs", "mixings", "slots"))
        except (KeyError, TypeError) as e:
            raise DataError(
                "the checkpoint has no codec state: it is damaged, or another version of Stretto has written it"
            ) from e
        self._exchange_runner.load_codec_states(codecs, scale)
        self._server_traffic.load_state_dicts(servers, scale)
        if scale == 1 and peers:
            self._peer_averager.load_codec_states(peers[0])

    @property
    def codec_statistics(self) -> tuple[float, int, int]:
        """CPU seconds in codecs, and bytes before and after compression."""
        meter = self._exchange_runner.meter
        return meter.seconds, meter.dense, meter.coded

    # Called by the membership service

    @property
    def prepare_checksum(self) -> str:
        """Checksum of what was given to ``prepare()`` so far."""
        return self._prepare_hash.hexdigest()

    @property
    def round_number(self) -> int:
        """The lowest round that is not finished here."""
        return self._round_number

    @property
    def latest_begun_round(self) -> int:
        """The latest round that the training process has begun."""
        return self._round_number if self._round is not None and self._view is not None else self._round_number - 1

    def pause_at_barrier(self) -> None:
        """An agent waits to join: stop before the next barrier, report that, and wait there for the next view."""
        self._agent_waiting_to_join = True
        self._context.announce_joining_agent()
        self.gradient_transfers.revoke(self.latest_begun_round)  # (so that the ranks come to their machines)

    def freeze(self) -> Report:
        """End all exchanges of this world, and report what is finished.

        Requests that arrive now wait for the next view.
        """
        if not self._frozen:
            self._frozen = True
            self._stop_exchanges()
            self._report_disagreement()
            self._take_over_shared_memory_round()
            self._context.event("frozen", view=self._view.number if self._view else 0)
        r = self._round
        return Report(
            uid=self._uid,
            round=self._round_number,
            round_started=r is not None,
            finished_buckets=r.finished_buckets if r is not None and self._view is not None else b"",
            at_barrier=r is not None and r.barrier,
            has_model=self._has_state and self._view is not None,
            setup_checksum=self.prepare_checksum,
            delay=self._exchange_runner.network.delay,
            rate=self._exchange_runner.network.rate,
            strategy=self._strategy,
        )

    def _report_disagreement(self) -> None:
        """Let requests fail if agents differ: some agents may have ended because they heard of it first."""
        r = self._round
        if self._step_comparison.disagreement is not None:
            self.fail(self._step_comparison.disagreement)
        elif r is not None and r.disagreement is not None:
            for request in r.requests.values():
                self._trainer.failed(request.number, r.disagreement)

    def _take_over_shared_memory_round(self) -> None:
        """Stop rounds in shared memory, and continue the one in progress as a round that was requested from us."""
        progress = self._context.stop_shared_memory_rounds()
        if progress is None or self._view is None:
            return
        if progress.round < self._round_number or self._round is not None:
            self._interrupted_round.set_shared_memory_rounds(progress, 0)
            return
        self._interrupted_round.set_shared_memory_rounds(progress, self._round_number)
        if progress.round > self._round_number or progress.finished:
            self._interrupted_round.discard_results()  # otherwise another agent may still need them
        self._round_number = progress.round
        if progress.begun:
            self._round = self._interrupted_round.to_round(progress)

    def enter_view(self, view: View) -> None:
        """Continue with the members of ``view``. If this agent is not among them, ask to join."""
        rank = views.rank_in(view, self._uid)
        if rank is None:
            self.removed_from_view()
            return
        self._stop_exchanges()
        previous, self._view = self._view, view
        was_member = previous is not None and any(report.uid == self._uid for report in view.reports)
        if previous is not None and not was_member:
            self._context.disconnect_all()
        self._frozen = self._paused = self._agent_waiting_to_join = False
        self._rank = rank
        self._update_labels(previous, view)
        world = views.world_of(view)
        self._context.enter_world(world, rank)
        self._exchange_runner.set_network(Network(view.delay, view.rate))
        resolution = resolve(view) if was_member else None
        rank_info = RankInfo(world.number, rank, world.agents.hosts)
        self._exchange_runner.enter_world(rank_info, round_to_repeat(resolution, self._round))
        self._peer_averager.enter_world(rank_info, view.join_round)
        self._server_traffic.enter_world(world, rank)
        self._step_comparison.enter_world(
            [f"agent {agent.label}" for agent in view.agents],
            [rank for rank, agent in enumerate(view.agents) if views.first_round_of(view, agent.uid)],
        )
        self._finished_agents.enter_view(view)
        self._checkpoint_transfer.enter_world(view)
        if was_member:
            self._missed_calls.enter_world()
        if previous is not None and was_member:
            self._batch_holders.enter_view(view)
            if resolution is not None:
                self._interrupted_round.resolve(resolution, self._round, previous, rank)
        elif view.number == views.FIRST:
            self._batch_holders.begin(view)
        else:
            self._exchange_runner.reset_codecs()
            self._join(view)
        self.gradient_transfers.enter_view(view, self.latest_begun_round)
        self._context.event("view", **views.log_fields(view), rank=rank)
        self._resume()
        if self._shutdown is not None:
            self._shut_down(view, self._shutdown)

    def _update_labels(self, previous: View | None, view: View) -> None:
        """Keep the labels of both views' members, and of agents that contributed to the round in progress."""
        completed_by = self._round.completed_by if self._round is not None else None
        kept = {uid: self._labels[uid] for uid in (completed_by.uids if completed_by is not None else ())}
        members = (*(previous.members if previous is not None else ()), *view.members)
        self._labels = kept | {member.uid: member.label for member in members}

    def removed_from_view(self) -> None:
        """The others have gone on without this agent.

        The training process continues alone until its next barrier, where it can receive the state of the others.
        """
        self._stop_exchanges()
        self._context.drop_channels()
        self._context.disconnect_all()
        self._view, self._has_state, self._awaits_new_strategy = None, False, False
        self._frozen = self._paused = self._agent_waiting_to_join = False
        self._interrupted_round.discard_results()
        self._server_traffic.removed_from_view()
        self._batch_holders.leave()
        self._state_transfer.clear()
        self._checkpoint_transfer.end()
        if self._shutdown is not None:
            self._shutdown.finish()
        round = self._round
        if round is None:
            return
        round.results.clear()
        round.completed_by, round.snapshot_requested = None, False
        if round.barrier:
            if round.all_requested:
                self._context.request_to_join(self.prepare_checksum)
            return
        self._round = None
        for request in round.requests.values():
            self._return_input(request, RoundResult(0, not_in_world=True))

    def fail(self, error: StrettoError) -> None:
        """Let all requests fail with ``error`` from now on."""
        self._stop_exchanges()
        self._error, round, self._round = error, self._round, None
        for request in round.requests.values() if round is not None else ():
            self._trainer.failed(request.number, error)
        self._server_traffic.fail(error)
        self._checkpoint_transfer.end()
        if self._shutdown is not None:
            self._shutdown.finish()

    def leave(self, on_done: Callable[[], object], *, finished: bool = False) -> None:
        """The training process leaves the run.

        Args:
            on_done: called when the others no longer need this agent.
            finished: whether its training loop has ended.
        """
        self._has_finished = finished
        self._checkpoint_transfer.end()
        self._shutdown = Shutdown(self._context, self._server_traffic, on_done)
        if self._view is None or self._error is not None:
            self._shutdown.finish()
        elif self._frozen:
            self._shutdown.leave_world()
        else:
            self._shut_down(self._view, self._shutdown)

    def _shut_down(self, view: View, shutdown: Shutdown) -> None:
        """Tell the members of this view that this agent leaves."""
        if self._has_finished:
            self._finished_agents.tell(view)
        shutdown.enter_world()

    # A round

    def _start_exchange(self, r: Round, request: ExchangeRequest[Tensor]) -> None:
        assert self._view is not None
        contributes = self._uid in views.contributors_of(self._view, r.number).uids
        self._round_exchanges.start(r, request, contributes=contributes)

    def _on_left_behind(self, r: Round) -> None:
        """The others have ended their loops over the data: end this round, so that the script ends its own.

        They wait in the same round for its next call. That is made in a new world: in this one they would take it for a
        difference, and where agents share memory, they need another one.
        """
        r.left_behind = True
        if not r.all_requested:
            return
        r.cancel()
        self._context.drop_channels()  # (others in this loop may still send, and receives write into the outputs)
        self._round, self._paused = None, True
        self._context.stop_shared_memory_rounds()
        result = RoundResult(0, not_in_world=True, others_finished=True)
        for bucket, request in r.requests.items():
            self._return_input(request, result if bucket == r.count - 1 else None)
        self._context.request_new_view("the loop of an agent that has returned ends with those of the others")

    def _on_disagreement(self, error: StrettoError) -> None:
        """All agents know how they differ, or this one is turned away: stop also the rounds in shared memory."""
        self._context.stop_shared_memory_rounds()
        self.fail(error)

    def _bucket_finished(self, r: Round, bucket: int, result: Result) -> None:
        if not r.results:
            self._interrupted_round.release_results()
            self._state_transfer.on_round_started(r.number)
        r.results[bucket] = result
        self._finish_if_complete()

    def _bucket_received(self, bucket: int, result: Tensor) -> None:
        if self._round is not None:
            self._bucket_finished(self._round, bucket, result)

    def _finish_if_complete(self) -> None:
        """Finish the round when all results are here, and the training state was sent or loaded where that is due."""
        r = self._round
        if r is None or self._view is None:
            return
        if r.all_requested and r.waits_for_others is None:
            self._wait_for_others(r)
        due = r.all_requested and not r.snapshot_requested and self._has_state and not self._state_transfer.has_snapshot
        if due and views.joining_ranks(self._view, r.number):
            r.snapshot_requested = True
            self._trainer.request_snapshot()
            return
        if (
            not (r.all_requested and r.all_finished)
            or r.comparing
            or r.waits_for_others is not False
            or not self._has_state
            or (r.snapshot_requested and not self._state_transfer.has_snapshot)
        ):
            return
        self._deliver_results(r, self._close_round(r))

    def _wait_for_others(self, r: Round) -> None:
        """Wait until all agents have the results of which this one keeps no copy, as soon as it has them itself."""
        written = (
            [] if r.completed_by is not None else [*filter(self._exchange_runner.writes_output, r.requests.values())]
        )
        if not written:
            r.waits_for_others = False
        elif all(request.index in r.results for request in written):
            self._round_exchanges.wait_for_others(r, self._finish_if_complete)

    def _deliver_results(self, r: Round, result: RoundResult) -> None:
        for bucket, request in r.requests.items():
            try:
                write_result(r.results[bucket], request.destination)
            except Exception as e:  # (from a codec)
                self._trainer.failed(request.number, to_stretto_error(e))
            else:
                self._trainer.done(request.number, result if bucket == r.count - 1 else None)

    def _return_input(self, request: ExchangeRequest[Tensor], result: RoundResult | None) -> None:
        """End a request without an exchange: the result is the agent's own tensor."""
        if request.output is not None:
            request.output.copy_(request.tensor)
        self._trainer.done(request.number, result)

    def _close_round(self, r: Round) -> RoundResult:
        assert self._view is not None
        contributors = r.completed_by or views.contributors_of(self._view, r.number)
        self._round, self._round_number = None, r.number + 1
        self._interrupted_round.keep_results(r)
        self._exchange_runner.finish_round()
        self._context.event(
            "commit",
            round=r.number,
            fence=r.barrier,
            view=self._view.number,
            contributors=[self._labels[uid] for uid in contributors.uids],
        )
        result = self._batch_holders.round_result(r, contributors)
        return replace(result, others_finished=self._finished_agents.others_finished)

    # The start of a world

    def _join(self, view: View) -> None:
        """Enter the run as a new agent.

        Its first barrier becomes round ``view.join_round`` of the others, where it has weight zero. If the others use
        another strategy now, the training process must first come to a barrier with the same one.
        """
        self._has_state, self._round_number = False, view.join_round
        self._batch_holders.join(view)
        strategy, round = views.strategy_of(view), self._round
        if round is not None and strategy not in ("", self._strategy):
            self._awaits_new_strategy, self._round = True, None
            for bucket, request in round.requests.items():
                result = RoundResult(0, not_in_world=True, strategy=strategy)
                self._return_input(request, result if bucket == round.count - 1 else None)
        elif round is not None:
            round.number = view.join_round
            round.results.clear()

    def _resume(self) -> None:
        """Start again everything that the end of the last world interrupted."""
        r = self._round
        if r is not None and r.completed_by is None:
            for request in list(r.requests.values()):
                self._start_exchange(r, request)
        assert self._view is not None
        if not self._awaits_new_strategy:
            self._request_state()
        self._state_transfer.send_snapshot(self._view, self._rank)
        self._finish_if_complete()

    def _request_state(self) -> None:
        """Ask the others for the training state, if this agent lacks it and is at a barrier, where it can load it."""
        if self._view is not None and not (self._has_state or self._frozen):
            self._state_transfer.request_state(self._view, self._rank, self._round_number)

    def _stop_exchanges(self) -> None:
        if self._round is not None:
            self._round.cancel()
        self._interrupted_round.leave_world()
        self._step_comparison.leave_world()
        self._missed_calls.leave_world()
        self._finished_agents.leave_world()
        self.gradient_transfers.leave_world()
        self._state_transfer.leave_world()
        self._checkpoint_transfer.leave_world()
        self._peer_averager.leave_world()
        self._server_traffic.leave_world()
        if self._shutdown is not None:
            self._shutdown.leave_world()
        if self._view is not None:
            self._context.drop_channels()
