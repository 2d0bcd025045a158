"""Which ends of an agent on a Ray cluster end the run, and that a killed worker leaves nothing running.

``FakeRay`` has the part of Ray's API that the launcher uses, with Ray's hierarchy of errors.
"""

from __future__ import annotations

import os
import signal
import sys
from collections import deque
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn

import pytest
from support.launched_scripts import wait_until

from stretto.communicator.fork import fork
from stretto.errors import ScriptFailed
from stretto.launch.ray import Agent, _run_agents
from stretto.membership.control_channel import process_state


class RayError(Exception): ...


class RayTaskError(RayError): ...


class RayActorError(RayError): ...


class ActorDiedError(RayActorError): ...


class OutOfMemoryError(RayError): ...


class NodeDiedError(RayError): ...


class RuntimeEnvSetupError(RayError): ...


class ActorUnschedulableError(RayError): ...


class FakeRay:
    """Gives each agent that is started the next one of ``results``."""

    exceptions = SimpleNamespace(
        **{kind.__name__: kind for kind in (RayError, RayTaskError, RuntimeEnvSetupError, ActorUnschedulableError)}
    )

    def __init__(self, *results: Any) -> None:
        self.results = deque(results)
        self.labels: list[int] = []

    def remote(self, **options: Any) -> Any:
        return lambda kind: SimpleNamespace(remote=lambda: SimpleNamespace(run=SimpleNamespace(remote=self._start)))

    def _start(self, command: Any, environ: Any, label: int) -> int:
        self.labels.append(label)
        return len(self.labels)

    def wait(self, futures: list[int], timeout: float) -> tuple[list[int], list[int]]:
        return futures[:1], futures[1:]

    def get(self, future: int) -> Any:
        result = self.results.popleft()
        if isinstance(result, Exception):
            raise result
        return result


def run(ray: FakeRay, agents: int) -> None:
    coordinator = SimpleNamespace(missing_labels=lambda: (), num_present=lambda: 1)
    _run_agents(ray, ["train.py"], {}, agents, agents, coordinator)  # type: ignore[arg-type]


DONE = ("SUCCEEDED", "ended with exit code 0")


@pytest.mark.parametrize(
    "end",
    [
        OutOfMemoryError("the node was low on memory"),
        NodeDiedError("the node is gone"),
        ActorDiedError("the worker was killed"),
        ("KILLED", "was killed by SIGKILL"),
        ("DISCONNECTED", "lost the others"),
    ],
    ids=lambda end: end[0] if isinstance(end, tuple) else type(end).__name__,
)
def test_an_agent_that_ray_has_lost_is_requested_again(end: Any) -> None:
    ray = FakeRay(end, DONE, DONE)
    run(ray, 2)
    assert ray.labels == [0, 1, 0] and not ray.results


@pytest.mark.parametrize(
    "end",
    [("FAILED", "ended with exit code 1"), RayTaskError("no such file"), RuntimeEnvSetupError("no such package")],
    ids=["script", "command", "environment"],
)
def test_an_error_of_the_script_ends_the_run(end: Any) -> None:
    with pytest.raises(ScriptFailed, match="agent 0 "):
        run(FakeRay(end), 2)


def test_a_killed_worker_leaves_no_script_running(tmp_path: Path) -> None:
    script = f"import os, time; open({str(tmp_path / 'pid')!r}, 'w').write(f'{{os.getpid()}}\\n'); time.sleep(600)"

    def work() -> NoReturn:
        Agent().run([sys.executable, "-I", "-S", "-c", script], {}, 0)
        os._exit(0)

    worker = fork(work)
    try:
        wait_until(lambda: (tmp_path / "pid").exists() and (tmp_path / "pid").read_text().endswith("\n"))
    finally:
        os.kill(worker, signal.SIGKILL)
        os.waitpid(worker, 0)
    agent = int((tmp_path / "pid").read_text())
    wait_until(lambda: process_state(agent) in "ZX")
