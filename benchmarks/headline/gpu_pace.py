"""Times steps at the pace of real GPUs: alone, and on two machines under ``stretto join`` and under DDP.

    python -m benchmarks.headline.gpu_pace      needs root and transformers

The first repetition needs an idle machine for half an hour. Each finished run is a line of gpu-pace.jsonl, and is not
repeated. Delete that file on another machine, or after a change.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from functools import cache
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final

from msgspec import Struct

from benchmarks import pages
from benchmarks.finished_runs import FinishedRuns
from benchmarks.headline import train_paced
from benchmarks.headline.launching import run_joined, run_ranks
from benchmarks.headline.settings import ALONE, DDP, GIGABIT, JOINED, LINKS, SLOW, find_exchange
from stretto.errors import ScriptFailed
from stretto.experiments.benchmarks.tables import Section, machine
from stretto.lab import Laboratory

ONE_HOST: Final = "one host"
ONE_MACHINE: Final = "one machine"
FIXED: Final = "always shared"
PLACES: Final = (ONE_HOST, GIGABIT, SLOW)
_STEPS: Final = {"resnet18": 96, "resnet50": 64, "yolo": 48, "bert": 24, "gpt": 24, "lora": 32, "small": 192}
_FEWER_STEPS: Final = {ONE_HOST: 3, GIGABIT: 6, SLOW: 16}
"""Without Stretto, all steps but the first are alike, so their number is divided by this."""
_JOINED_STEPS: Final = {"resnet18": 120, "resnet50": 80, "yolo": 80, "bert": 40, "gpt": 64, "lora": 40, "small": 500}
"""The run makes its choices before the steps that are timed."""
_NETWORKS: Final = {ONE_HOST: "10gbit,200us", GIGABIT: "1gbit,2ms", SLOW: "100mbit,20ms"}
_LAUNCHERS: Final = {
    ALONE: (),
    JOINED: ("-m", "stretto", "join", "--local=2", "--", sys.executable),
    FIXED: ("-m", "stretto", "join", "--local=2", "--strategy=allreduce", "--", sys.executable),
    DDP: ("-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"),
}
_HEADERS: Final = (
    "training",
    *_LAUNCHERS,
    "speedup",
    "time over the best fixed choice",
    "idle, joined",
    "idle, DDP",
    "exchange",
)
_COMMAND_HEADERS: Final = (
    "training",
    "place",
    "alone",
    "joined",
    "1.05 times alone + 10",
    "measured",
    "printed",
    "settled",
    "forecast",
)
_ABOUT: Final = (
    "Each training has the size of a real model, and sleeps for its published step time. The times are from the traces "
    "of [AdaptDL](https://github.com/petuum/adaptdl) (ResNet-18), [Lucid](https://github.com/S-Lab-System-Group/Lucid) "
    "(ResNet-50) and [Zeus](https://github.com/ml-energy/zeus) (BERT), and from "
    "[MiniMind](https://github.com/jingyaogong/minimind) (GPT). Those of YOLO and LoRA are estimates, and that of "
    "the smallest model is made up. Each plans 2,000 steps and stops early. `stretto join` has no options. "
    "`always shared` names an all-reduce: exact on one host, and with 4 bits on the links, where DDP sends float16. "
    "These two run only once, and for so few steps that the last round inflates the all-reduce. "
    "The best fixed choice is that all-reduce, or the script alone. The second half of the "
    "steps is timed, up to about half a minute."
)


class Trial(Struct, frozen=True):
    """What one run trains, and how."""

    recipe: str
    system: str
    place: str
    steps: int
    repetition: int


class Pace(Struct, frozen=True):
    """The result of a trial.

    Attributes:
        milliseconds, idle: the time of a step, and the fraction of it in which the cores were idle.
        seconds, loop_seconds: the time of the whole command, and that from the end of its second step on.
        printed, forecast: the speedups in the last line of ``stretto join``, and by ``stretto plan``.
    """

    trial: Trial
    milliseconds: float
    idle: float
    exchange: str
    seconds: float = 0.0
    loop_seconds: float = 0.0
    printed: float = 0.0
    forecast: float = 0.0

    @property
    def planned_seconds(self) -> float:
        """The time of the whole command, extrapolated to all planned steps."""
        return self.seconds + (train_paced.PLANNED_STEPS - self.trial.steps) * self.milliseconds / 1000


def list_trials(repetitions: int) -> Iterator[Trial]:
    for repetition in range(repetitions):
        for recipe, steps in _STEPS.items():
            yield Trial(recipe, ALONE, ONE_HOST, steps // _FEWER_STEPS[ONE_HOST], repetition)
            for place in PLACES:
                yield Trial(recipe, JOINED, place, _JOINED_STEPS[recipe], repetition)
                if not repetition:
                    yield Trial(recipe, FIXED, place, max(10, steps // _FEWER_STEPS[place]), repetition)
                    yield Trial(recipe, DDP, place, max(3, steps // _FEWER_STEPS[place]), repetition)


def _run_here(system: str, script: Sequence[str]) -> str:
    with TemporaryDirectory() as folder:
        environ = os.environ | {"OMP_NUM_THREADS": "1", "XDG_STATE_HOME": folder, "GLOO_SOCKET_IFNAME": "lo"}
        command = [sys.executable, *_LAUNCHERS[system], *script]
        done = subprocess.run(command, cwd=folder, env=environ, capture_output=True, text=True, check=False)
    if done.returncode:
        raise ScriptFailed(f"{system} has failed:\n{done.stdout}{done.stderr}")
    return done.stdout + done.stderr


def _run_on_hosts(lab: Laboratory, system: str, command: Sequence[str]) -> str:
    if system == DDP:
        return run_ranks(lab, 2, [*command, "float16"])
    return run_joined(lab, 2, ["--strategy=allreduce(codec=scaled_int4)"] * (system == FIXED), command)


@cache
def _forecast(recipe: str) -> dict[str, float]:
    """Return the speedup of two machines, by place."""
    script = [sys.executable, train_paced.__file__, recipe, str(train_paced.PLANNED_STEPS)]
    with TemporaryDirectory() as folder:
        command = [
            sys.executable,
            "-m",
            "stretto",
            "plan",
            "--json=-",
            f"--steps={train_paced.PLANNED_STEPS}",
            "--",
            *script,
        ]
        text = subprocess.check_output(command, cwd=folder, env=os.environ | {"OMP_NUM_THREADS": "1"})
    speedups = {row["network"]: row["speedup"] for row in json.loads(text)["forecasts"] if row["machines"] == 2}
    return {place: speedups[network] for place, network in _NETWORKS.items()}


def measure(trial: Trial) -> Pace:
    script = [train_paced.__file__, trial.recipe, str(trial.steps)]
    begun = time.monotonic()
    if trial.place == ONE_HOST:
        output = _run_here(trial.system, script)
    else:
        with Laboratory(2, **LINKS[trial.place]) as lab:
            begun = time.monotonic()
            output = _run_on_hosts(lab, trial.system, [sys.executable, *script])
    seconds = time.monotonic() - begun
    print(f"{trial}\n{output}", flush=True)
    if not (found := re.findall(r"([\d.]+) ms per step, ([\d.]+) idle, ([\d.]+) s", output)):
        raise ScriptFailed(f"{trial} has failed; its output is above")
    milliseconds, idle, loop_seconds = map(float, found[-1])
    exchange = "exact" if "It matches" in output else find_exchange(output)
    if alone := re.search(r"from step (\d+) on, machine .* trains alone", output):
        earlier = "" if exchange == "exact" else f"{exchange}, then "
        exchange = f"{earlier}{ONE_MACHINE} from step {alone[1]}"
    printed = re.search(r"was about ([\d.]+) times as fast", output)
    forecast = _forecast(trial.recipe)[trial.place] if trial.system == JOINED else 0.0
    return Pace(
        trial, milliseconds, idle, exchange, seconds, loop_seconds, float(printed[1]) if printed else 0.0, forecast
    )


def select(paces: Sequence[Pace], recipe: str, system: str, place: str) -> list[Pace]:
    wanted = recipe, system, ONE_HOST if system == ALONE else place
    return [pace for pace in paces if (pace.trial.recipe, pace.trial.system, pace.trial.place) == wanted]


def _describe(paces: Sequence[Pace], recipe: str, place: str) -> tuple[str, ...]:
    runs = {system: select(paces, recipe, system, place) for system in _LAUNCHERS}
    times = {system: median(pace.milliseconds for pace in own) for system, own in runs.items()}
    return (
        train_paced.RECIPES[recipe].title,
        *(f"{own:,.0f}" for own in times.values()),
        f"{times[ALONE] / times[JOINED]:.2f}",
        f"{times[JOINED] / min(times[ALONE], times[FIXED]):.2f}",
        *(f"{median(pace.idle for pace in runs[system]):.0%}" for system in (JOINED, DDP)),
        "; ".join(dict.fromkeys(pace.exchange for pace in runs[JOINED])),
    )


def _describe_command(paces: Sequence[Pace], recipe: str, place: str) -> tuple[str, ...]:
    alone, joined = (select(paces, recipe, system, place) for system in (ALONE, JOINED))
    seconds = [median(pace.planned_seconds for pace in runs) for runs in (alone, joined)]
    step = median(pace.milliseconds for pace in alone)
    speedups = (
        median((pace.trial.steps - 2) * step / 1000 / pace.loop_seconds for pace in joined),
        median(pace.printed for pace in joined),
        step / median(pace.milliseconds for pace in joined),
        median(pace.forecast for pace in joined),
    )
    times = (f"{x:,.0f}" for x in (*seconds, 1.05 * seconds[0] + 10))
    return train_paced.RECIPES[recipe].title, place, *times, *(f"{x:.2f}" if x else "" for x in speedups)


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument("--repetitions", type=int, default=1)
    options, where = pages.parse(parser), machine()
    quick = [Trial("small", system, ONE_HOST, 20, 0) for system in _LAUNCHERS]
    trials = quick if options.quick else list(list_trials(options.repetitions))
    finished = FinishedRuns(options.folder / "gpu-pace.jsonl", Pace)
    for trial in trials:
        if all(pace.trial != trial for pace in finished.all):
            finished.add(measure(trial))
    paces = [pace for pace in finished.all if pace.trial in trials]
    tables = [
        Section(
            title=f"Two machines, {place}",
            about=f"Milliseconds per step; medians of interleaved runs, {options.repetitions} each.",
            headers=_HEADERS,
            cells=tuple(_describe(paces, recipe, place) for recipe in dict.fromkeys(x.recipe for x in trials)),
        )
        for place in dict.fromkeys(trial.place for trial in trials)
    ]
    cells = dict.fromkeys((trial.recipe, trial.place) for trial in trials)
    tables.append(
        Section(
            title="Whole commands, and the speedups that Stretto tells",
            about="Seconds with startup, extrapolated to the 2,000 steps. The printed speedup belongs beside the one "
            "that is measured over the short run, and the forecast beside that of its settled second half. For one "
            "host, the forecast assumes 10 Gbit/s.",
            headers=_COMMAND_HEADERS,
            cells=tuple(_describe_command(paces, *cell) for cell in cells),
        )
    )
    pages.write(options.folder, "gpu-pace", "Steps at the pace of a GPU", _ABOUT, tables, where)


if __name__ == "__main__":
    pages.run(main)
