"""``stretto strategies``: lists the strategies, from their values and docstrings, and what each sends.

A strategy's docstring has paragraphs that begin with ``Bytes:``, ``When:`` and ``If an agent fails,``. They become
columns of the table, and the paragraph that cites an arXiv paper becomes another.
"""

from __future__ import annotations

import dataclasses
import inspect
import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click

from stretto.cli import _output

if TYPE_CHECKING:
    from stretto.core import Strategy

AGENTS: Final = 4
PARAMETERS: Final = 131072
"""Few enough to simulate quickly, and enough that flags and headers hardly count."""
_SMALL_RATIO: Final = 1.5
"""Down to this ratio a share is written as a decimal number, and above it as 1/n."""
_SIGNALS: Final = {"pseudo_gradient": "pseudo-gradient"}


class Row(NamedTuple):
    """A row of the table, as text.

    Attributes:
        formula: bytes that an agent sends per step, as a Python expression.
        sent_bytes: the same number, forecast or measured in a simulated run.
    """

    strategy: str
    sent: str
    when: str
    whom: str
    formula: str
    sent_bytes: float
    stale: str
    death: str
    paper: str
    use: str


HEADERS: Final = (
    "strategy", "sends", "when", "to", "bytes per step", "measured", "staleness", "if an agent fails",
    "paper", "use it when",
)  # fmt: skip


@click.command("strategies")
@click.option("--markdown", is_flag=True, help="Print all columns as a Markdown table.")
@click.option("--agents", default=AGENTS, show_default=True, help="Number of agents.")
@click.option("--parameters", default=PARAMETERS, show_default=True, help="Number of parameters in the model.")
def strategies(markdown: bool, agents: int, parameters: int) -> None:
    """List the synchronization strategies, with the bytes that an agent sends per step.

    The bytes are a forecast. With --markdown they are measured in simulated runs, which takes about a minute.
    """
    if markdown:
        click.echo(page(rows(agents, parameters)), nl=False)
        return
    found = rows(agents, parameters, simulated=False)
    from rich.table import Table  # noqa: PLC0415

    console = _output.console(None)
    table = Table(box=None, pad_edge=False)
    for name in ("strategy", "bytes per step", "staleness"):
        table.add_column(name, no_wrap=True)
    table.add_column("use it when")
    for row in found:
        table.add_row(row.strategy, _bytes_text(row, found), row.stale.replace("`", ""), row.use)
    console.print(table)


def rows(agents: int = AGENTS, parameters: int = PARAMETERS, *, simulated: bool = True) -> list[Row]:
    """Returns a row for each registered strategy with its default arguments.

    Args:
        simulated: measure the bytes in simulated runs, instead of forecasting them.

    Raises:
        UsageError: there are too few agents or parameters to send anything.
    """
    import stretto.strategies  # noqa: F401, PLC0415  registers the strategies
    from stretto.core.registry import names  # noqa: PLC0415

    return [describe(name, agents, parameters, simulated=simulated) for name in names("strategy")]


def page(found: Sequence[Row]) -> str:
    """Returns the table as Markdown, followed by the full text of what happens if an agent fails."""
    from stretto.experiments.benchmarks.tables import markdown_table  # noqa: PLC0415

    lines = []
    for row in found:
        formula = "`" + row.formula.replace(" * ", "·").replace(" / ", "/") + "`"
        death = re.split(r"(?<=\.)\s", row.death)[0]
        cells = (f"`{row.strategy}`", row.sent, row.when, row.whom, formula, _bytes_text(row, found), row.stale, death)
        lines.append((*cells, row.paper, row.use))
    deaths = (f"* `{row.strategy}`: {row.death}" for row in found)
    return "\n".join([*markdown_table(HEADERS, lines), "", *deaths]) + "\n"


def describe(name: str, agents: int, parameters: int, *, simulated: bool = True) -> Row:
    """Returns the row of one strategy; see :func:`rows`."""
    import stretto.strategies  # noqa: PLC0415
    from stretto.core.registry import parse  # noqa: PLC0415
    from stretto.simulation import traffic  # noqa: PLC0415

    strategy, doc = parse(name, "strategy"), inspect.getdoc(vars(stretto.strategies)[name]) or ""
    paragraphs = [" ".join(part.split()).replace("``", "`") for part in doc.split("\n\n")]
    codec = str(strategy.codec)
    count_bytes = traffic.bytes_per_step if simulated else forecast_bytes
    return Row(
        strategy=name,
        sent=_SIGNALS.get(strategy.signal, strategy.signal) + ("" if codec == "identity" else f", with `{codec}`"),
        when=_when(strategy),
        whom=_receivers(strategy),
        formula=_paragraph("Bytes: ", paragraphs),
        sent_bytes=count_bytes(along_ring(name), agents, parameters),
        stale=_staleness(strategy),
        death=_paragraph("If an agent ", paragraphs).partition(", ")[2],
        paper=next((p for p in paragraphs if "arXiv" in p and not p.startswith("If an agent ")), ""),
        use=_paragraph("When: ", paragraphs),
    )


def forecast_bytes(strategy: Strategy, agents: int, parameters: int) -> float:
    """Returns nearly what :func:`stretto.simulation.traffic.bytes_per_step` measures, in a fraction of the time.

    Raises:
        UsageError: there are too few agents or parameters to send anything.
    """
    from stretto.autotune.forecast import Situation, forecast  # noqa: PLC0415
    from stretto.core import ParameterInfo  # noqa: PLC0415
    from stretto.simulation import traffic  # noqa: PLC0415
    from stretto.strategies.server_options import ServerOptions  # noqa: PLC0415

    layers = [ParameterInfo(f"layer{i}.weight", (n,)) for i, n in enumerate(traffic.tensor_sizes(agents, parameters))]
    here = Situation(
        parameters=tuple(layers),
        compute=(traffic.STEP_SECONDS,) * agents,
        hosts=tuple(rank // 2 for rank in range(agents)),
    )
    if isinstance(strategy.exchange, ServerOptions):  # as many partitions as in the simulated run
        strategy = dataclasses.replace(strategy, exchange=dataclasses.replace(strategy.exchange, slot=parameters))
    return forecast(strategy, here).sent


def _paragraph(beginning: str, paragraphs: Sequence[str]) -> str:
    """Returns the rest of the paragraph that begins so."""
    return next((p.removeprefix(beginning) for p in paragraphs if p.startswith(beginning)), "")


def along_ring(name: str) -> Strategy:
    """Returns the strategy of this name, with the ring topology if it has a choice.

    The default topology, ``auto``, sends small tensors in one piece to save latency. That would apply to the small
    simulated model, and the bytes would not match the formula.
    """
    import stretto.strategies  # noqa: PLC0415
    from stretto.core.registry import parse  # noqa: PLC0415

    arguments = inspect.signature(vars(stretto.strategies)[name]).parameters
    ring = "topology=ring" if "topology" in arguments else "allreduce(topology=ring)" if "strategy" in arguments else ""
    strategy: Strategy = parse(f"{name}({ring})", "strategy")
    return strategy


def _when(strategy: Strategy) -> str:
    full = _schedule_text(strategy.schedule)
    if strategy.beside is None:
        return full
    return f"{_schedule_text(strategy.beside.schedule)}; full synchronization {full}"


def _receivers(strategy: Strategy) -> str:
    from stretto.strategies.server_options import ServerOptions  # noqa: PLC0415

    if isinstance(strategy.exchange, ServerOptions):
        return "servers"
    if strategy.beside is None:
        return "all"
    return f"`{strategy.beside.mixing}`" + ("; all" if strategy.schedule.fragments else "")


def _schedule_text(schedule: Any) -> str:
    """Returns the text of a schedule with all its arguments, also those that have their default value."""
    values = ", ".join(map(str, dataclasses.astuple(schedule)))
    return f"`{str(schedule).partition('(')[0]}({values})`"


def _staleness(strategy: Strategy) -> str:
    from stretto.core.collective import AnswersPeers  # noqa: PLC0415
    from stretto.strategies.server_options import ServerOptions  # noqa: PLC0415

    beside, behind, exchange = strategy.beside, strategy.landing.behind, strategy.exchange
    if isinstance(exchange, ServerOptions):
        bound = exchange.staleness
        return "none" if bound == 0 else "pushes of others" + (f", at most {bound} steps" if bound else "")
    if beside is None:
        return "none" if not behind else f"{behind} step{'s' if behind > 1 else ''}"
    return f"one interval of {_schedule_text(beside.schedule)}" if isinstance(beside.mixing, AnswersPeers) else "none"


def _bytes_text(row: Row, found: Sequence[Row]) -> str:
    """Returns the bytes per step, and their ratio to those of all-reduce."""
    allreduce = next(other.sent_bytes for other in found if other.strategy == "allreduce")
    times = allreduce / row.sent_bytes
    ratio = f"1/{times:,.0f}" if times > _SMALL_RATIO else f"{1 / times:.2g}"
    return f"{row.sent_bytes:,.0f}" + (f" ({ratio})" if row.strategy != "allreduce" else "")
