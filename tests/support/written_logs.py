"""Event logs as agents would have written them, without a run."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec

from stretto.monitoring import Run

WALL = 1_700_000_000.0


def event(name: str, agent: int, at: float, **fields: Any) -> dict[str, Any]:
    return {"event": name, "agent": agent, "wall": WALL + at, "time": at, **fields}


def pulse(agent: int, at: float, *, work: float = 0.01, data: float = 0.0, **fields: Any) -> dict[str, Any]:
    """An event for half a second of an agent whose steps take 20 ms, with ``work`` and ``data`` seconds of its own in
    each.
    """
    steps = 25
    usual = {
        "step": int(50 * at), "trained": int(1600 * at), "loss": 1 / (1 + at), "staleness": {}, "ways": {},
        "steps": steps, "samples": 32 * steps, "shares": steps, "seconds": 0.5,
        "computing": steps * work, "data": steps * data,
        "waiting": 0.5 - steps * (work + data), "coding": 0.01, "sent": 1e6, "again": 0, "memory": 5e8,
    }  # fmt: skip
    return event("pulse", agent, at, **(usual | fields))


def run(agents: int = 4, seconds: float = 5.0, *, losses: bool = True, **slow: Any) -> Iterator[dict[str, Any]]:
    """Events of agents that change their strategy after two seconds. ``slow``: fields that differ for agent 3."""
    for agent in range(agents):
        yield event("join", agent, 0.0, epoch=1, agents=agents, hosts=list(range(agents)), link="tcp")
        yield event("view", agent, 0.0, number=1, labels=list(range(agents)), servers=[], entry=0, why="")
        yield event("prepare", agent, 0.1, strategy="allreduce")
    for tick in range(1, int(2 * seconds) + 1):
        for agent in range(agents):
            yield pulse(agent, tick / 2, **({"loss": None} if not losses else {}), **(slow if agent == 3 else {}))
            if tick == 4:
                why = "step 100: allreduce → local_sgd(4): agents <wait> too long"
                yield event("decide", agent, 2.0, step=100, review=1, strategy="local_sgd(4)", why=why)
                yield event("switch", agent, 2.0, step=100, before="allreduce", strategy="local_sgd(4)", seconds=0.01)
    for agent in range(agents):
        yield event("leave", agent, seconds, failed=False, step=int(50 * seconds))


def write_log(path: Path, events: Sequence[dict[str, Any]] | Iterator[dict[str, Any]]) -> Path:
    path.write_bytes(b"".join(msgspec.json.encode(one) + b"\n" for one in events))
    return path


def large_run() -> Run:
    """Return a run of 64 agents after 100,000 steps."""
    told = Run("a large run")
    for agent in range(64):
        told.add_event(event("join", agent, 0.0, hosts=list(range(64))))
    for tick in range(1, 101):
        for agent in range(64):
            told.add_event(pulse(agent, 20.0 * tick, ways={(agent + k) % 64: [0.001, 1e7, 0.0] for k in (1, 2, 4, 8)}))
    return told
