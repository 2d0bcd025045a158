"""When the hosts of a run were lost, came back, or were started again."""

from __future__ import annotations

from collections import deque
from typing import Final

from stretto.monitoring.events import Host, HostBack, HostLost
from stretto.monitoring.snapshot import Event

_MAX_CHANGES: Final = 10_000


class HostChanges:
    """``events`` has each change once, although several hosts may report it."""

    def __init__(self) -> None:
        self.events = deque[Event](maxlen=_MAX_CHANGES)
        self._started: set[str] = set()
        self._lost: set[str] = set()

    def add(self, event: Host | HostLost | HostBack, time: float) -> None:
        match event:
            case Host() if event.host in self._started:
                self.events.append(Event(time, "came", f"host {event.host} was started again"))
            case Host():
                self._started.add(event.host)
            case HostLost() if event.host not in self._lost:
                self._lost.add(event.host)
                self.events.append(Event(time, "went", f"host {event.host} is lost"))
            case HostBack() if event.host in self._lost:
                self._lost.remove(event.host)
                self.events.append(Event(time, "came", f"host {event.host} is back"))

    def shift(self, seconds: float) -> None:
        """Make all events later."""
        self.events = deque((Event(one.at + seconds, one.kind, one.what) for one in self.events), _MAX_CHANGES)
