"""A process of a run, of an agent or a server: its event loop, connections, session and membership."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Final

from stretto.communicator.node_context import NodeContext
from stretto.communicator.options import CommunicatorOptions
from stretto.communicator.session import MembershipHandler
from stretto.communicator.setup_record import SetupRecord
from stretto.communicator.shared_memory_path import RoundStatus, SharedMemoryService
from stretto.core.allocator import keep_freed_memory
from stretto.core.event_log import EventLog
from stretto.core.logging import logger
from stretto.core.user_messages import RemovedFromRun, UserMessage, report
from stretto.core.words import own_words
from stretto.errors import PeerLost, Refused, StrettoError, TurnedAway
from stretto.membership import RUN_IS_OVER, MembershipClient, View
from stretto.membership.next_view import waiting_place
from stretto.membership.stores import open_store
from stretto.monitoring.trackers.feed import TrackerFeed
from stretto.monitoring.trackers.targets import parse_targets
from stretto.transport.event_loop import EventLoop

LINGER: Final = 1.0
"""Seconds for which a process that leaves waits until the others have read everything."""


class Node[S: MembershipHandler]:
    """A process of a run. Create it in the thread that runs it.

    Args:
        session: returns the session for a context.
        trainer: pid of the training process; 0 if there is none.
        latest_begun_round: returns the latest round that the training process has begun. Called in the membership
            thread.
        status: what the training process reads of the run; None if there is none.
        on_dismissed: called in a server when all agents have left.
        on_stop: called when an unexpected error ends this process.
    """

    def __init__(
        self,
        options: CommunicatorOptions,
        shared_memory: SharedMemoryService,
        session: Callable[[NodeContext], S],
        *,
        training_pid: int = 0,
        latest_begun_round: Callable[[], int] = lambda: 0,
        status: RoundStatus | None = None,
        on_dismissed: Callable[[], object] = lambda: None,
        on_stop: Callable[[StrettoError], object] = lambda error: None,
    ) -> None:
        keep_freed_memory()
        self._options, self._on_stop, self._status = options, on_stop, status
        self.name = own_words().name(options.participant.label)
        self._latest_view = options.view
        label, agents = options.participant.label, len(options.view.agents)
        self.event_log = EventLog(options.event_log, label, rounds=options.log_rounds, agents=agents)
        self.loop = EventLoop()
        self.context = NodeContext(self.loop, options, shared_memory, self.event_log.event, self.log_message)
        self.session = session(self.context)
        self.leaving = False
        self.finished = False
        self._has_refused_note = False
        self._membership = MembershipClient(
            options.participant,
            options.secret,
            view=options.view,
            leader_socket=options.leader_socket,
            leader=options.leader,
            listener=options.control_socket,
            join_addresses=options.join_addresses,
            min_agents=options.min_agents,
            vote_folder=options.state_path,
            trainer_pid=training_pid,
            latest_round=latest_begun_round,
            store=open_store(options.store, options.secret) if options.store else None,
            on_freeze=self._in_event_loop(self._freeze),
            on_hold_barrier=self._in_event_loop(self.session.pause_at_barrier),
            on_view=self._in_event_loop(self._enter_view),
            on_removed=self._in_event_loop(self._removed),
            on_outside=self._on_outside,
            on_latest_round=status.set_latest_round_of_run if status else lambda round: None,
            on_rejected=self._in_event_loop(self._rejected),
            on_stop_server=self._in_event_loop(on_dismissed),
            on_connection_request=self.context.dial_back,
            on_data_call=self.context.accept_call,
            on_note=self._in_event_loop(self._on_note),
            log=self.log_message,
            log_event=self.event_log.event,
            on_error=self.fail_on_error("membership"),
        )
        self.context.membership = self._membership
        self.setup_record = SetupRecord(options.participant.uid, self.loop, self._membership.send_note)
        self.trackers: TrackerFeed | None = None
        if parse_targets(options.track):
            self.trackers = TrackerFeed(options.track, options.participant.uid, self._membership.send_note)

    def run(self) -> None:
        """Run the event loop until :attr:`finished`."""
        if self._options.in_view:
            self.session.enter_view(self._options.view)
        self._membership.start()
        self._tell_trackers(self._options.view)
        while not self.finished:
            self.loop.run_once()
        self._membership.close()
        self.context.close()
        if self.trackers is not None:
            self.trackers.close()

    def fetch_setup_record(self, on_answer: Callable[[bytes], object]) -> None:
        """Ask the agents that train already for their record."""
        label = self._options.participant.label
        others = [agent.uid for agent in self._latest_view.agents if agent.label != label]
        self.loop.spawn(self.setup_record.fetch(others, on_answer))

    def _on_note(self, line: bytes) -> None:
        if self.setup_record.on_note(line):
            return
        if self.trackers is not None:
            self.trackers.on_received(line)
        elif not self._has_refused_note:
            self._has_refused_note = True
            logger.warning(f"no metrics are written: {self.name} has rank 0, but no STRETTO_TRACK")

    def _tell_trackers(self, view: View) -> None:
        if self.trackers is not None and not self.leaving:
            self.trackers.on_view(view.number, {agent.uid: agent.label for agent in view.agents}, view.reason)

    async def leave(self, *, is_stopped: bool = False) -> None:
        """Tell the others that this process leaves, and end it when they have read everything.

        It goes on for as long as other processes reach each other through it.
        """
        self.leaving = self.context.leaving = True
        self._membership.leave(is_stopped=is_stopped)
        self.context.mesh.send_goodbye()
        until = time.monotonic() + LINGER
        while (
            self.context.relay.is_forwarding
            or self._membership.relays_data
            or (time.monotonic() < until and self.context.mesh.byte_counts().connections)
        ):
            await self.loop.sleep(0.01)
        self.finished = True

    def relayed_bytes(self) -> tuple[int, int]:
        """Return the bytes that this process has sent and received for others, as a relay and as a gateway."""
        relay, gateway = self.context.relay.byte_counts(), self._membership.relayed_bytes()
        return relay[0] + gateway[0], relay[1] + gateway[1]

    def log_message(self, message: UserMessage | str) -> None:
        report(message)

    def fail_on_error(self, task: str) -> Callable[[Exception], None]:
        """Return a function that a thread calls when an unexpected error has ended it.

        It ends the process with an error message that names the thread's ``task``.
        """

        def fail(error: Exception) -> None:
            cause = f"{type(error).__name__}: {error}"
            self.loop.call_soon(
                lambda: self._stop_with(
                    StrettoError(
                        f"{self.name} stops because its {task} thread failed ({cause}); see the traceback above"
                    )
                )
            )

        return fail

    def _stop_with(self, error: StrettoError) -> None:
        """Let all requests fail, and leave the membership, so that nobody waits for this process."""
        self.context.stop_shared_memory_rounds()
        self._on_stop(error)  # (first: in shared memory the others kill a process that has left)
        self.session.fail(error)
        threading.Thread(target=self._membership.close, daemon=True).start()

    def _on_outside(self, view: View) -> None:
        self._latest_view = view
        if self._status is not None:
            self._status.set_waiting_place(waiting_place(view, self._options.participant.label))

    # Called by the membership thread, and run in the event loop

    def _in_event_loop(self, function: Callable[..., object]) -> Callable[..., None]:
        return lambda *args: self.loop.call_soon(lambda: function(*args))

    def _freeze(self, number: int) -> None:
        self._membership.report_frozen(number, self.session.freeze())

    def _enter_view(self, view: View) -> None:
        if self._options.link == "c10d" and not self.leaving:
            self.session.fail(
                PeerLost(f"{self.name} stops ({view.reason}): with link c10d no agent may be lost; use link tcp")
            )
            return
        self._latest_view = view
        self.session.enter_view(view)
        self._tell_trackers(view)

    def _removed(self, why: str) -> None:
        if self.leaving:
            return
        self.log_message(RemovedFromRun(self._options.participant.label, why))
        self.session.removed_from_view()

    def _rejected(self, why: str) -> None:
        if self.leaving:
            return
        if why == RUN_IS_OVER and not self._options.participant.is_server:
            self._stop_with(
                TurnedAway(
                    f"{self.name} ends, because the run is over: all other {own_words().agents} have finished or "
                    "stopped"
                )
            )
        else:
            self._stop_with(Refused(f"{self.name} cannot join the run: {why}"))
