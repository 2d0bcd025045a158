"""Writes the rounds of a federated training to an event log, which ``stretto watch`` shows."""

from __future__ import annotations

from pathlib import Path

from stretto.core.event_log import EventLog
from stretto.core.linux import peak_memory
from stretto.federated.history import Round


class RoundLog:
    """The event log of a server. The server appears in it as agent 0, and each round as one step.

    Args:
        path: the file; None for no log.
        trained: how many samples were trained before, if the training continues from a checkpoint.
    """

    def __init__(self, path: Path | None, strategy: str, trained: int = 0) -> None:
        self._log, self._trained = EventLog(path, 0), trained
        self._log.event("join", hosts=[0])
        self._log.event("prepare", strategy=strategy)

    def add(self, result: Round) -> None:
        """A round has ended."""
        self._trained += result.samples
        self._log.event("round", step=result.number, what=str(result))
        self._log.event(
            "pulse",
            step=result.number,
            trained=self._trained,
            loss=_loss(result),
            memory=peak_memory(),
            staleness={},
            ways={},
            steps=1,
            samples=result.samples,
            shares=1,
            seconds=result.seconds,
            waiting=result.seconds,
            sent=result.bytes_down,
        )

    def close(self, *, failed: bool) -> None:
        """The server ends."""
        self._log.event("leave", failed=failed)
        self._log.close()


def _loss(result: Round) -> float | None:
    """Return the loss of the server's evaluation, or else the mean of the clients' own."""
    if "loss" in result.test:
        return result.test["loss"]
    return result.metrics["loss"].mean if "loss" in result.metrics else None
