"""Trains a workload on emulated hosts while faults are injected, and returns the analysed result."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from stretto.core.event_log import read_events
from stretto.lab import faults
from stretto.lab.analysis import FaultReport, Summary, analyse, summaries
from stretto.lab.faults import Fault, Kind
from stretto.lab.fleet import EmulatedCluster
from stretto.lab.inject import InjectionResult, Log, inject_faults, wait_for_end
from stretto.lab.laboratory import Laboratory
from stretto.workloads.result import Job, Outcome, read_outcomes

MAX_DELAY: Final = 120.0
"""Seconds that a training may last beyond its planned duration."""


class LabOptions(Struct, frozen=True, kw_only=True):
    """The emulated network, and the number of agents on each host."""

    hosts: int = 4
    agents_per_host: int = 1
    rate: str = "100mbit"
    delay: str = "5ms"
    loss: str = "0"
    queue: str = "1MiB"
    congestion: str | None = None

    def lab(self) -> Laboratory:
        link = {"rate": self.rate, "delay": self.delay, "loss": self.loss, "queue": self.queue}
        return Laboratory(self.hosts, **link, congestion=self.congestion)

    @property
    def labels(self) -> list[range]:
        """The labels of the agents on each host."""
        return [range(h * self.agents_per_host, (h + 1) * self.agents_per_host) for h in range(self.hosts)]


class FaultOptions(Struct, frozen=True, kw_only=True):
    """The faults to inject; see also :func:`stretto.lab.faults.fault_schedule`.

    Attributes:
        seconds: duration of the fault injection.
        calm: seconds without faults before it, for comparison.
        after: seconds without faults after it, in which the last affected agents can recover.
    """

    seed: int = 0
    per_hour: float = 125.0
    seconds: float = 1200.0
    calm: float = 60.0
    after: float = 20.0
    mix: Mapping[Kind, float] = msgspec.field(default_factory=lambda: dict(faults.MIX))
    coordinator: bool = True
    regular: bool = False

    def faults(self, hosts: Sequence[Sequence[int]]) -> tuple[Fault, ...]:
        return faults.fault_schedule(
            seed=self.seed,
            per_hour=self.per_hour,
            seconds=self.seconds,
            hosts=hosts,
            mix=self.mix,
            coordinator=self.coordinator,
            regular=self.regular,
        )

    @property
    def total_seconds(self) -> float:
        """Duration of the training."""
        return self.calm + self.seconds + self.after


class Result(Struct, frozen=True, kw_only=True):
    """The result of a training with faults.

    Attributes:
        place, weather: the options.
        faults: the recovery after the faults of each kind.
        account: the analysis of the whole run.
        proofs: the texts of the agents' records of trained samples, without duplicates. Equal records have equal texts.
        finished: labels of the agents that finished the training.
        digests: checksums of their weights.
        accuracy: on the test data.
    """

    place: LabOptions
    weather: FaultOptions
    strategy: str
    faults: list[Summary]
    account: FaultReport
    proofs: list[str]
    finished: list[int]
    digests: list[str]
    accuracy: float
    steps: int

    @property
    def equal(self) -> bool:
        return len(set(self.digests)) == 1


def run(
    job: Job, place: LabOptions, weather: FaultOptions, folder: Path, log: Log, environ: Mapping[str, str] | None = None
) -> Result:
    """Trains ``job`` on emulated hosts while faults are injected.

    Without a number of epochs the job trains for the duration of the fault options. The model is tested only at the
    end. A test takes seconds in which no round is finished, so a fault during a test would seem to delay the agents.

    Args:
        place: the emulated network.
        weather: the faults.
        folder: an empty folder, which receives the event log and the output of the hosts.
        log: called with a line for each fault.
        environ: environment variables of the agents, in addition to those of this process.

    Raises:
        UsageError: the network cannot be emulated here, or the fault options are invalid.
        ScriptFailed: the training failed, did not start, or did not end.
    """
    schedule, trace = weather.faults(place.labels), folder / "trace.jsonl"
    seconds = weather.total_seconds if job.epochs is None else None
    job = msgspec.structs.replace(job, folder=str(folder), seconds=seconds, tests=False)
    command = [sys.executable, "-m", "stretto.workloads.job", msgspec.json.encode(job).decode()]
    env = {**(environ or {}), "STRETTO_TRACE": str(trace), "STRETTO_TRACE_ROUNDS": "1"}
    log(f"{weather.calm:.0f} s without faults, then {len(schedule)} faults in {weather.seconds:.0f} s")
    with (
        place.lab() as lab,
        EmulatedCluster(lab, command, folder, per_host=place.agents_per_host, environ=env) as cluster,
    ):
        injection = inject_faults(cluster, trace, schedule, calm=weather.calm, seconds=weather.seconds, log=log)
        wait_for_end(cluster, weather.total_seconds + MAX_DELAY)
        return _result(job, place, weather, cluster, trace, injection)


def _result(
    job: Job,
    place: LabOptions,
    weather: FaultOptions,
    cluster: EmulatedCluster,
    trace: Path,
    injection: InjectionResult,
) -> Result:
    account = analyse(
        list(read_events(trace)), injection.faults, agents=cluster.agents, calm=injection.calm, until=injection.until
    )
    finished: list[Outcome] = list(read_outcomes(cluster.folder, cluster.agents))
    return Result(
        place=place,
        weather=weather,
        strategy=job.strategy,
        faults=summaries(account.aftermaths),
        account=account,
        proofs=sorted({outcome.proof for outcome in finished}),
        finished=[outcome.rank for outcome in finished],
        digests=[outcome.digest for outcome in finished],
        accuracy=finished[0].accuracy if finished else 0.0,
        steps=max((outcome.steps for outcome in finished), default=0),
    )
