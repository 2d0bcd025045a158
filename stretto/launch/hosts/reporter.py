"""Shows the lines of the hosts, which connections are broken, and the cause of a failure once."""

from __future__ import annotations

import math
import time
from typing import Final

from stretto.launch.display import Display
from stretto.launch.hosts.client import RunClient
from stretto.launch.hosts.run_folder import Line
from stretto.launch.hosts.ssh import HostError, NoAnswer

_TOGETHER_SECONDS: Final = 5.0
"""Connections that come back within this time get one line."""


class Reporter:
    def __init__(self, client: RunClient, display: Display) -> None:
        self._client = client
        self._display = display
        self._unreachable: set[int] = set()
        """The hosts that were said to be."""
        self._down: set[int] = set()
        """Those of them that gave no answer. They may be back with another problem, such as an empty disk."""
        self._lost: set[int] = set()
        """Those whose loss the other hosts report."""
        self._has_shown_cause = False
        self._first_back_at = math.inf

    def report(self, lines: list[tuple[int, str]]) -> None:
        client = self._client
        for index, text in lines:
            line = Line.parse(text)
            if line.kind != "cause" and not (line.kind == "waiting" and self._is_left_behind(index)):
                self._display.show_kind(line.kind, line.text)
        self._display.set_bar(next((one.bar for one in client.contacts.values() if one.bar and one.is_fresh), ""))
        if client.run.outcome is None:
            self._report_returns()
            self._report_errors()
        elif client.run.outcome.cause and client.is_current and not self._has_shown_cause:
            self._has_shown_cause = True
            for text in client.run.outcome.cause:
                self._display.show(text, True)

    def _is_left_behind(self, index: int) -> bool:
        """Return whether other hosts train. Then they tell what has become of this one, and the run does not wait."""
        others = [one.status for at, one in self._client.contacts.items() if at != index and one.is_fresh]
        states = {agent.state for status in others if status is not None for agent in status.agents}
        return self._display.is_brief and "training" in states

    def _report_errors(self) -> None:
        """Connections that break together time out one after another, and get one line."""
        client = self._client
        errors = {
            index: error
            for index, error in client.errors.items()
            if index not in self._unreachable or (index in self._down and not isinstance(error, NoAnswer))
        }
        new = [index for index, error in errors.items() if not self._is_told(index, error)]
        is_settled = all(one.is_fresh or not one.is_running for one in client.awaited.values())
        if new and is_settled:
            self._unreachable.update(new)
            self._down = self._down.difference(new) | {index for index in new if isinstance(errors[index], NoAnswer)}
            reasons = "; ".join(dict.fromkeys(errors[index].reason for index in new))
            self._display.show(f"stretto: cannot reach {client.run.names(new)} ({reasons}); trying again", True)

    def _is_told(self, index: int, error: HostError) -> bool:
        """The hosts may hear each other again before ssh is back."""
        has_witness = any(one.is_fresh and one.is_running for one in self._client.contacts.values())
        if index in self._client.unheard and has_witness:
            self._lost.add(index)
        return self._display.is_brief and isinstance(error, NoAnswer) and has_witness and index in self._lost

    def _report_returns(self) -> None:
        answering = {index for index, one in self._client.contacts.items() if not one.error}
        back = self._unreachable & answering
        now = time.monotonic()
        self._first_back_at = min(self._first_back_at, now) if back else math.inf
        if back and (back == self._unreachable or now > self._first_back_at + _TOGETHER_SECONDS):
            self._display.show(f"stretto: connected to {self._client.run.names(back)} again", True)
            self._unreachable -= back
        self._lost -= answering
