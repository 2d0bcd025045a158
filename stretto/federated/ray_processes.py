"""Runs simulated clients on a Ray cluster, one after another in each of its processes."""

from __future__ import annotations

from collections import deque
from typing import Any

import torch

from stretto.core.allocator import keep_freed_memory
from stretto.core.optional_packages import needs_packages
from stretto.errors import ScriptFailed, UsageError
from stretto.federated.client_processes import ClientRunner


class RayProcesses:
    """Processes on a Ray cluster in which clients take turns.

    What clients keep is on the disk of this machine, and travels with their tasks.

    Args:
        runner: trains a client.
        count: the number of processes; None for one on each CPU of the cluster, which is also the most.
        address: ``HOST:PORT`` of the cluster; empty for the one that this program is connected with, or that
            runs on this machine.

    Raises:
        UsageError: Ray is not installed, or there is no cluster.
    """

    def __init__(self, runner: ClientRunner, count: int | None, address: str = "") -> None:
        self._runner, self._ray = runner, _connect(address)
        self._tasks: deque[tuple[str, dict[str, Any]]] = deque()
        self._busy: dict[Any, tuple[str, Any]] = {}
        remote, shared = self._ray.remote(num_cpus=1)(RemoteRunner), self._ray.put(runner)
        available = int(self._ray.cluster_resources().get("CPU", 1))
        # (Ray lets an actor wait for ever that finds no CPU, and with it the clients that it is to train.)
        self._actors = [remote.remote(shared) for _ in range(min(count or available, available))]
        self._idle = list(self._actors)

    def submit(self, name: str, message: dict[str, Any]) -> None:
        self._tasks.append((name, message))
        self._start()

    def wait(self) -> tuple[str, dict[str, Any]]:
        (future,), _ = self._ray.wait(list(self._busy))
        name, actor = self._busy.pop(future)
        try:
            reply, kept = self._ray.get(future)
        except self._ray.exceptions.RayError as e:
            raise ScriptFailed(f"client {name} failed: {e}") from e
        self._runner.save(name, kept)
        self._idle.append(actor)
        self._start()
        return name, reply

    def _start(self) -> None:
        while self._tasks and self._idle:
            name, message = self._tasks.popleft()
            actor = self._idle.pop()
            self._busy[actor.run.remote(name, message, self._runner.load(name))] = name, actor

    def close(self) -> None:
        for actor in self._actors:
            self._ray.kill(actor)


class RemoteRunner:
    """The actor that trains clients on one CPU of the cluster."""

    def __init__(self, runner: ClientRunner) -> None:
        keep_freed_memory()
        torch.set_num_threads(1)
        self._runner = runner

    def run(self, name: str, message: dict[str, Any], kept: Any) -> tuple[dict[str, Any], Any]:
        """Return the update for a task, and what the client keeps."""
        return self._runner.train_once(name, message, kept)


def _connect(address: str) -> Any:
    with needs_packages("on='ray'", "ray"):
        import ray  # noqa: PLC0415  (an optional package)
    if not ray.is_initialized():
        try:
            ray.init(address=address or "auto", logging_level="ERROR")
        except ConnectionError as e:
            raise UsageError(f"found no Ray cluster ({e}); start one with ray start --head") from None
    return ray
