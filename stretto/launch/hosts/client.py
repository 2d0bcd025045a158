"""The connections of a launcher to all hosts of a run. They are made again whenever they break."""

from __future__ import annotations

import contextlib
import math
import queue
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Self

from stretto.errors import UsageError
from stretto.launch.hosts.requests import Follow, Update
from stretto.launch.hosts.run import HostStatus, Message, Run
from stretto.launch.hosts.run_folder import RunFolder, Stream
from stretto.launch.hosts.situation import Situation
from stretto.launch.hosts.ssh import HostError, Session, check_command, is_here

_POLL_SECONDS: Final = 0.25
_SILENT_SECONDS: Final = 3.0
"""Supervisors hear each other once a second."""
_RETRY_SECONDS: Final = 3.0
_RETRY_REFUSED_SECONDS: Final = 300.0
"""Frequent logins that fail could get this machine banned."""


@dataclass(frozen=True, slots=True)
class Contact:
    """The latest news of a host.

    Attributes:
        error: why it cannot be reached, if it cannot.
        is_running: whether it has a supervisor.
        status: what the supervisor has said.
        is_current: whether all its lines so far were received.
        knows_outcome: whether it knows that the run has ended.
        has_left: whether its supervisor has ended on SIGTERM, and is not started again.
        bar: the unfinished line of its output.
        heard_at: when this news came, by ``time.monotonic``.
    """

    error: HostError | None = None
    is_running: bool = False
    status: HostStatus | None = None
    is_current: bool = False
    knows_outcome: bool = False
    has_left: bool = False
    bar: str = ""
    heard_at: float = -math.inf

    @property
    def is_fresh(self) -> bool:
        """A dead host gets its error only some time later."""
        return time.monotonic() - self.heard_at < _SILENT_SECONDS


class RunClient:
    """Follows a run. A context manager, for one thread.

    A run with an invitation has no ssh. Only this machine is asked then, and tells what it has heard of the others.

    Args:
        ssh: the ssh command; by default that of the run.
        stream, offset: which lines to receive; see :meth:`~stretto.launch.hosts.run_folder.RunFolder.read`.
        supervises: whether to start supervisors that are not running, and to tell them which hosts cannot be reached.
        is_new: whether the hosts do not know the run yet. Otherwise one without files joins late, since only the
            others can have the saved state.
        creates: whether hosts without files get the run even before another host has shown that it goes on.
        needs_resume: returns whether only a new start can give the saved state to hosts that have all lost it.
        waits_for_all: whether to wait for hosts that are away or removed, too.
        skips_silent: whether :attr:`silent` hosts count as away.

    Attributes:
        run: what is known about the run.
        contacts: by the index of the host.
        recalls: whether to start the supervisors of hosts that have left, too.
    """

    def __init__(
        self,
        run: Run,
        ssh: str | None = None,
        *,
        stream: Stream | None = None,
        offset: int = 0,
        supervises: bool = False,
        is_new: bool = False,
        creates: bool = False,
        needs_resume: Callable[[Run], bool] = lambda _: False,
        waits_for_all: bool = True,
        skips_silent: bool = False,
    ) -> None:
        self._skips_silent = skips_silent
        self.run, self.recalls, self._waits_for_all = run, False, waits_for_all
        self.contacts: dict[int, Contact] = {}
        self._ssh, self._stream, self._offset = ssh, stream, offset
        self._supervises, self._creates = supervises, creates
        self._needs_resume = needs_resume
        self._is_late, self._has_seen_supervisor = not is_new, False
        self._unreachable: frozenset[int] | None = None
        self._news: queue.Queue[tuple[int, Update | HostError]] = queue.Queue(64)
        self._closed = threading.Event()
        self._sessions: dict[int, Session] = {}
        self._threads: list[threading.Thread] = []
        self._heard_of: set[int] = set()
        self._beats: dict[int, tuple[tuple[int, int], float]] = {}
        """The latest beat of each host that a supervisor has told of, and when that was new."""

    def __enter__(self) -> Self:
        if not self.run.is_invited:
            check_command(self._ssh or self.run.ssh)
        elif not any(is_here(self.run, index) for index in range(len(self.run.hosts))):
            raise UsageError(
                f"{self.run.display_name} was started with an invitation; run this command on one of its machines"
            )
        self._save()
        self.update(self.run)
        return self

    def __exit__(self, *_: object) -> None:
        self._closed.set()
        while any(thread.is_alive() for thread in self._threads):
            for session in list(self._sessions.values()):
                session.interrupt()
            with contextlib.suppress(queue.Empty):
                self._news.get(timeout=0.02)

    @property
    def awaited(self) -> dict[int, Contact]:
        """The contacts without those of hosts that are gone. Only a host that runs knows for sure which are."""
        if self.run.is_invited:
            return {index: one for index, one in self.contacts.items() if index not in self._heard_of}
        if self._waits_for_all or not any(one.is_running or one.knows_outcome for one in self.contacts.values()):
            return {
                index: one
                for index, one in self.contacts.items()
                if self._waits_for_all or index not in self.run.removed
            }
        present = self.run.present - self.silent if self._skips_silent else self.run.present
        return {index: one for index, one in self.contacts.items() if index in present or one.is_running}

    @property
    def uninformed(self) -> list[int]:
        """The hosts that are away, and may not know that the run has ended."""
        certain = self.run.removed | self.run.vacant | (self.run.present - self._heard_of)
        return [index for index, one in self.contacts.items() if index not in certain and not one.knows_outcome]

    @property
    def is_current(self) -> bool:
        """Whether every host has sent all its lines so far, or cannot be reached."""
        return all(contact.is_current or contact.error for contact in self.awaited.values())

    @property
    def silent(self) -> set[int]:
        """The hosts that have not answered, and that the others do not hear either. ssh takes longer to give up."""
        return {index for index in self.unheard if self.contacts[index] == Contact()}

    @property
    def unheard(self) -> set[int]:
        """The hosts of which no supervisor has had news lately."""
        return {index for index, (_, at) in self._beats.items() if time.monotonic() - at > _SILENT_SECONDS}

    @property
    def is_over(self) -> bool:
        """Whether the run has ended on every host that can be reached."""
        return self.run.outcome is not None and all(
            contact.error
            or ((contact.knows_outcome or index in self.run.removed) and contact.is_current and not contact.is_running)
            for index, contact in self.awaited.items()
        )

    @property
    def errors(self) -> dict[int, HostError]:
        return {index: contact.error for index, contact in self.awaited.items() if contact.error is not None}

    def update(self, run: Run) -> None:
        """Merge another copy of the run into this one. The hosts learn of a change with the next request."""
        before, self.run = self.run, self.run.merge(run)
        if self.run != before:
            self._save()
        for index in range(len(self.contacts), len(self.run.hosts)):
            if self.run.is_invited and not is_here(self.run, index):
                self._heard_of.add(index)
                self.contacts[index] = Contact(is_current=True)
                continue
            self.contacts[index] = Contact()
            self._threads.append(threading.Thread(target=self._follow, args=(index,), name="stretto-ssh", daemon=True))
            self._threads[-1].start()

    def receive(self) -> list[tuple[int, str]]:
        """Wait briefly for news of a host. Return its new lines, each with the index of the host."""
        try:
            index, news = self._news.get(timeout=_POLL_SECONDS)
        except queue.Empty:
            return []
        if isinstance(news, HostError):
            self.contacts[index] = Contact(error=news)
        else:
            run, status = news.message.run, news.message.statuses.get(index)
            self.contacts[index] = Contact(
                None,
                news.is_running,
                status,
                news.is_last,
                run.outcome is not None,
                news.has_left,
                news.bar,
                time.monotonic(),
            )
            self._is_late |= Situation(run, news.message.statuses).is_training
            self._has_seen_supervisor |= status is not None
            self.update(run)
            self._hear_of_others(news.message)
        if self._supervises and is_further_machine(self.run):
            self._unreachable = frozenset(index for index, one in self.contacts.items() if one.error)
        return [] if isinstance(news, HostError) else [(index, line) for line in news.lines]

    def _hear_of_others(self, message: Message) -> None:
        for index in self.contacts if message.statuses else ():
            beat = message.statuses.get(index, HostStatus()).beat
            if index not in self._beats or beat > self._beats[index][0]:
                self._beats[index] = beat, time.monotonic()
        for index in self._heard_of:
            status = message.statuses.get(index)
            is_running = status is not None and not status.has_left
            is_told = message.run.outcome is not None and (is_running or self.contacts[index].knows_outcome)
            self.contacts[index] = Contact(None, is_running, status, is_current=True, knows_outcome=is_told)

    def catch_up(self) -> list[tuple[int, str]]:
        """Return all lines that the hosts have so far."""
        lines = []
        while not self.is_current:
            lines += self.receive()
        return lines

    def _save(self) -> None:
        with contextlib.suppress(OSError):  # the hosts have their copies, which --hosts finds
            RunFolder(self.run.name, None).save(self.run)

    def _may_create(self) -> bool:
        """Return whether a host without files gets the run. It must not start over while this machine has a backup."""
        if self._creates or not self._is_late:
            return True
        contacts = self.contacts.copy().items()
        has_peer = any(one.status and one.is_fresh and self.run.hosts[index].agents for index, one in contacts)
        return self._supervises and self._has_seen_supervisor and (has_peer or not self._needs_resume(self.run))

    def _follow(self, index: int) -> None:
        offset = self._offset
        while not self._closed.is_set():
            try:
                with Session.of_run(self.run, index, self._ssh) as session:
                    self._sessions[index] = session
                    while not self._closed.is_set():
                        message = Message(self.run, unreachable=self._unreachable)
                        request = Follow(
                            message,
                            index,
                            starts=self._supervises,
                            creates=self._may_create(),
                            stream=self._stream,
                            offset=offset,
                            recalls=self.recalls,
                            is_late=self._is_late,
                        )
                        update = session.ask(request, Update)
                        offset = update.offset
                        self._news.put((index, update))
                        if index in self.run.removed and update.is_last and not update.is_running:
                            return
                        self._closed.wait(_POLL_SECONDS * update.is_last)
            except HostError as e:
                self._news.put((index, e))
                if index in self.run.removed:
                    return
                self._closed.wait(_RETRY_REFUSED_SECONDS if e.is_refusal else _RETRY_SECONDS)


def is_further_machine(run: Run) -> bool:
    """Return whether this machine is none of the hosts. Only then it can tell a lost host from a broken connection."""
    return all(host.machine != socket.gethostname() for host in run.hosts)
