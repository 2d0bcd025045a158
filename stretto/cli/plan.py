"""``stretto plan WORKLOAD|SCRIPT``: forecasts the cost of each strategy on a network, without training there.

:mod:`stretto.cli._plan_join` has the form with a command.
"""

from __future__ import annotations

import re
import shutil
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import click
import msgspec
from rich.table import Table

from stretto.autotune.forecast import Costs, Forecast, Situation, codec_timing
from stretto.autotune.forecast.forecast import forecast_scaling
from stretto.autotune.forecast.profile_script import Profile
from stretto.cli import _networks, _options, _output
from stretto.cli._plan_join import plan_join
from stretto.cli._workload_help import encoding_option
from stretto.core import ParameterInfo, Strategy, registry
from stretto.core.decoding import decode_json
from stretto.errors import ScriptFailed, UsageError
from stretto.launch.local import run_agents
from stretto.workloads import WORKLOADS

SIZES: Final = (8, 64, 1024, 10_000)
"""Numbers of agents to forecast, in addition to ``--agents``."""
DEFAULT_STRATEGIES: Final = (
    "allreduce, allreduce(codec=int8), allreduce(codec=feedback(topk(0.01))), delayed, local_sgd, diloco, "
    "diloco(codec=int4), streaming_diloco(codec=int4), gossip_sgd, async_gossip, bsp, asp"
)
_WORKLOAD_OPTIONS: Final = ("model", "batch_size", "data")
_IMPORT: Final = re.compile(rb"\b(?:import|from) .*\bstretto\b")


class _PlanCommand(click.Command):
    """A command whose options for workloads belong to the script if there is one.

    Options such as ``--batch-size`` have no meaning for a script. After the script they are passed to it; before the
    script they are an error.
    """

    def make_context(
        self, info_name: str | None, args: list[str], parent: click.Context | None = None, **extra: Any
    ) -> click.Context:
        if self._has_command(args):
            return plan_join.make_context(info_name, args, parent, **extra)
        return super().make_context(info_name, args, parent, **extra)

    def _has_command(self, args: list[str]) -> bool:
        """Dashes may also stand before a script or a workload, or between a script and its arguments."""
        if "--" not in args[:-1]:
            return False
        at = args.index("--")
        found, _, _ = self.make_parser(click.Context(self, **self.context_settings)).parse_args(args[:at])
        before = found.get("workload")
        if isinstance(before, str) and not before.startswith("-"):
            return False
        first = args[at + 1]
        return not _is_script(first) and first not in WORKLOADS

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return ["[OPTIONS]", "-- COMMAND... | WORKLOAD | SCRIPT [ARGUMENTS]..."]

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        found, _, _ = self.make_parser(ctx).parse_args(list(args))
        script = found.get("workload")
        if not (isinstance(script, str) and Path(script).is_file()):
            return super().parse_args(ctx, args)
        before = " ".join(args[: args.index(script)])
        params = [param for param in self.params if param.name not in _WORKLOAD_OPTIONS]
        rest = click.Command(self.name, params=params).parse_args(ctx, args)
        if ctx.params["workload"] != script:
            raise UsageError(f"{before}: a script chooses model, batches and data itself; write its options after it")
        return rest


def _is_script(word: str) -> bool:
    """An executable file is a command, unless it is Python that calls Stretto itself."""
    if not Path(word).is_file():
        return False
    return shutil.which(word) is None or (word.endswith(".py") and _IMPORT.search(Path(word).read_bytes()) is not None)


@click.command(cls=_PlanCommand, context_settings={"ignore_unknown_options": True})
@click.argument("workload", default="digits", metavar="WORKLOAD|SCRIPT")
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
@click.option(
    "--network",
    default="1gbit,200us",
    metavar="LINK|FILE",
    help="Rate, delay and loss of the network, or a file that describes it (see docs/details/forecasts.md). "
    "[default: 1gbit,200us; 1gbit,2ms for COMMAND]",
)
@click.option(
    "--strategies",
    default=DEFAULT_STRATEGIES,
    show_default=True,
    help="Strategies to forecast, separated by commas or semicolons.",
)
@_options.model
@_options.agents
@_options.batch_size
@_options.data
@encoding_option
@_options.json
def plan(
    workload: str,
    arguments: tuple[str, ...],
    network: str,
    strategies: str,
    agents: int,
    json: str | None,
    **workload_options: Any,
) -> None:
    """Forecast what more machines would gain, before you rent them.

    \b
    stretto plan -- python train.py
    stretto plan --network 100mbit,20ms -- accelerate launch train.py

    COMMAND is an unchanged training for one machine. It runs for a few steps. A table then shows what stretto join
    would do with 2, 4 and 8 machines, on --network or at 1 Gbit/s. This form takes --network, --json, and
    join's options for the training, such as --fastest, --divide, --steps and --strategy allreduce.

    For WORKLOAD, or a SCRIPT that calls Stretto, it forecasts the time, the traffic and the memory of each strategy.
    It trains a few steps on this machine, in one process, to measure how long a step takes. It then simulates
    the exchanges of each strategy on the network that you describe. It shows forecasts for 8, 64, 1,024 and 10,000
    agents, and last for --agents. Large numbers are extrapolated from simulations with fewer agents.

    --model, --batch-size and --data are options of a workload. Options after SCRIPT are passed to the script.
    """
    import stretto.strategies  # noqa: F401, PLC0415  registers the strategies

    _output.check_json(json)
    _options.check_agents(agents)
    parsed: list[Strategy] = [registry.parse(text, "strategy") for text in registry.split(strategies)]
    if not parsed:
        raise UsageError('nothing to forecast; give --strategies "allreduce; diloco(64)"')
    layout = _networks.read(network, agents)
    console = _output.console(json)
    if Path(workload).is_file():
        console.print("This compares the library's strategies. For stretto join, use: stretto plan -- python SCRIPT")
    with console.status(f"training a few steps of {workload} to measure how long they take"):
        profile = profile_program(_program(workload, arguments, agents, **workload_options))
    situation = Situation(
        parameters=tuple(ParameterInfo(p.name, p.shape, p.role) for p in profile.parameters),  # type: ignore[arg-type]
        compute=(profile.seconds,) * agents,
        network=layout.network,
        batch=profile.batch,
        buffers=profile.buffers,
        hosts=layout.hosts,
        costs=Costs(codecs=codec_timing.time_codecs(parsed)),
    )
    numel = sum(parameter.numel for parameter in situation.parameters)
    console.print(
        f"{workload}: {numel:,} parameters; a step of {profile.batch} samples takes {_duration(profile.seconds)}"
    )
    blocks, tables = [], []
    for count in dict.fromkeys((agents, *SIZES)):
        with console.status(f"simulating {count:,} agents"):
            forecasts = sorted(
                (forecast_scaling(strategy, situation, count) for strategy in parsed),
                key=lambda forecast: forecast.seconds,
            )
        blocks.append({"agents": count, "rows": forecasts})
        tables.append(table(forecasts))
    console.print(*tables[1:], tables[0])  # the requested size comes last, where it does not scroll away
    _output.write_json(json, {"workload": workload, "network": network, "step": profile.seconds, "forecasts": blocks})


def profile_program(program: Sequence[str]) -> Profile:
    """Runs a program in one process for some steps and returns its model and the time of a step.

    Raises:
        ScriptFailed: the program ended before it had trained enough steps.
    """
    with tempfile.TemporaryDirectory(prefix="stretto-") as name:
        path = Path(name, "profile")
        output: list[str] = []
        run_agents(
            [sys.executable, "-m", "stretto.autotune.forecast.profile_script", str(path), *program],
            1,
            on_line=output.append,
        )
        if not path.exists():
            last = output[-1] if output else "nothing"
            raise ScriptFailed(f"the program ended after too few steps; its last output: {last}; let it train longer")
        return decode_json(path.read_bytes(), Profile)


def _program(workload: str, arguments: Sequence[str], agents: int, **workload_options: Any) -> list[str]:
    """Returns the program to profile: the user's script, or the module that ``stretto train`` starts."""
    if Path(workload).is_file():
        return [workload, *arguments]
    if arguments:
        raise UsageError(
            f"{' '.join(arguments)}: only scripts take arguments, and there is no script {workload}"
            ". For a command, use: stretto plan -- COMMAND"
        )
    limits: dict[str, Any] = {"seed": 0, "epochs": None, "seconds": None, "target": None}
    job = _options.build_job(workload, agents, strategy="allreduce", link="auto", **workload_options, **limits)
    job = msgspec.structs.replace(job, folder=tempfile.gettempdir(), tests=False)
    return ["-m", "stretto.workloads.job", msgspec.json.encode(job).decode()]


def table(forecasts: Sequence[Forecast]) -> Table:
    """Returns a table of forecasts for one number of agents."""
    first = forecasts[0]
    how = "simulated" if first.simulated else "extrapolated"
    table = Table(box=None, pad_edge=False, title=f"{first.agents:,} agents, {how}", title_justify="left")
    table.add_column("strategy", overflow="fold", min_width=16)
    for name in ("time\nper step", "±", "samples/s", "kB sent\nper step", "staleness,\nsteps", "memory"):
        table.add_column(name, justify="right")
    for forecast in forecasts:
        table.add_row(
            forecast.strategy,
            _duration(forecast.seconds),
            f"{100 * forecast.error:.0f} %",
            f"{forecast.samples:,.0f}",
            f"{forecast.sent / 1e3:,.1f}",
            f"{forecast.staleness:.2g}" if forecast.staleness else "",
            _output.megabytes(forecast.memory),
        )
    return table


def _duration(seconds: float) -> str:
    return f"{1e3 * seconds:.3g} ms" if seconds < 0.9995 else f"{seconds:,.2f} s"
