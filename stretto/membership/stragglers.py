"""Finds agents that keep the others waiting: they are alive and connected, but late in an exchange round.

Such an agent is not removed. If it is very late, it is reported once per round. If it is late in many rounds,
as a slower machine is, it is reported once. That is only seen where the others wait for about a second or more.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from statistics import median
from typing import Final

from stretto.core.words import own_words

LATE_FACTOR: Final = 5.0
"""An agent is late after this many times the typical duration of a round."""
MIN_DELAY: Final = 3.0
"""An agent is never late before this many seconds."""
_HISTORY: Final = 64
_SLOW_ROUNDS, _SLOW_SECONDS, _SLOW_SHARE = 4, 10.0, 0.25
"""An agent is slow if the others have waited for it in this number of rounds, this long, and this part of the time."""


@dataclass(frozen=True, slots=True)
class Straggler:
    """An agent that has not begun a round that others have begun.

    Attributes:
        uid: The agent.
        round: The round.
        seconds: Seconds since the first agent began the round.
        typical_seconds: The typical duration of a round.
    """

    uid: int
    round: int
    seconds: float
    typical_seconds: float

    @property
    def description(self) -> str:
        """A text that follows the name of the agent."""
        return (
            f"it has not started round {self.round}, {self.seconds:.1f} s after others did (a round usually takes "
            f"{self.typical_seconds:.2g} s); the others wait for it"
        )


@dataclass(frozen=True, slots=True)
class SlowAgent:
    """An agent for which the others wait again and again, at least for the ``share`` of their time."""

    uid: int
    share: float

    @property
    def description(self) -> str:
        """A text that follows the name of the agent."""
        remedy = (
            "a smaller --share" if own_words().is_joined else "fewer samples, as with agent.shard(..., balance=True)"
        )
        return f"the others wait for it at least {self.share:.0%} of the time; give it {remedy}, or train without it"


@dataclass(slots=True)
class _Delays:
    """Since when an agent was seen late, and for how many seconds, by round."""

    since: float
    seconds: defaultdict[int, float] = field(default_factory=lambda: defaultdict(float))

    def share(self, now: float) -> float:
        """Returns their part of the time, or 0 if they are too few. The longest may be its start, and is left out."""
        longest = max(self.seconds.values())
        waited = sum(self.seconds.values()) - longest
        is_known = len(self.seconds) >= _SLOW_ROUNDS and waited >= _SLOW_SECONDS
        return waited / (now - self.since - longest) if is_known else 0.0


@dataclass(slots=True)
class StragglerDetector:
    """Finds stragglers from the latest round of each agent, which is passed to :meth:`observe` regularly."""

    _round: int = 0
    _round_began: float = 0.0
    _durations: deque[float] = field(default_factory=lambda: deque(maxlen=_HISTORY))
    _reported: set[int] = field(default_factory=set)
    _observed: float = 0.0
    _delays: dict[int, _Delays] = field(default_factory=dict)
    _slow: set[int] = field(default_factory=set)

    def observe(self, now: float, rounds: Mapping[int, int]) -> list[Straggler | SlowAgent]:
        """Returns the agents to report now.

        Args:
            now: The time in seconds.
            rounds: The latest round that each agent has begun, by uid.

        >>> detector = StragglerDetector()
        >>> _ = detector.observe(0.0, {1: 1, 2: 1}), detector.observe(1.0, {1: 2, 2: 2})
        >>> [late.uid for late in detector.observe(2.0, {1: 3, 2: 2}) + detector.observe(9.0, {1: 3, 2: 2})]
        [2]
        """
        return [*self._find_slow(now, rounds), *self._find_late(now, rounds)]

    def _find_slow(self, now: float, rounds: Mapping[int, int]) -> list[SlowAgent]:
        """Counts only rounds that had begun at the last observation. Otherwise an agent's heartbeat may just be old."""
        before, self._observed, found = self._observed, now, []
        if max(rounds.values(), default=0) != self._round:
            return []
        for uid in (uid for uid, round in rounds.items() if round < self._round and uid not in self._slow):
            if uid not in self._delays or len(self._delays[uid].seconds) > _HISTORY:
                self._delays[uid] = _Delays(before)
            self._delays[uid].seconds[self._round] += now - before
            if (share := self._delays[uid].share(now)) >= _SLOW_SHARE:
                self._slow.add(uid)
                found.append(SlowAgent(uid, share))
        return found

    def _find_late(self, now: float, rounds: Mapping[int, int]) -> list[Straggler]:
        latest = max(rounds.values(), default=0)
        if latest != self._round:
            if latest > self._round > 0:
                self._durations.append((now - self._round_began) / (latest - self._round))
            self._round, self._round_began = latest, now
            self._reported.clear()
        typical = median(self._durations) if self._durations else 0.0
        seconds = now - self._round_began
        if latest == 0 or seconds < max(MIN_DELAY, LATE_FACTOR * typical):
            return []
        late = [uid for uid, round in rounds.items() if round < latest and uid not in self._reported]
        self._reported.update(late)
        return [Straggler(uid, latest, seconds, typical) for uid in late]
