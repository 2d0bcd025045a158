"""``stretto bench NAME``: runs a benchmark, which prints a table and can write JSON and Markdown files."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

import click
import msgspec
from rich.console import Console
from rich.table import Table

from stretto.cli import _options, _output
from stretto.core.decoding import decode_json
from stretto.errors import UnknownName, UsageError
from stretto.experiments.benchmarks import allreduce as allreduces
from stretto.experiments.benchmarks import (
    busy_python,
    codecs,
    exchange,
    memory,
    parameter_server,
    scaling,
    stragglers,
    training_step,
)
from stretto.experiments.benchmarks import overlap as overlaps
from stretto.experiments.benchmarks.tables import CORE, Heading, Machine, Measured, Section, machine, write

Say = Callable[[str], None]
LINKS = ("tcp", "shm", "grpc")
FILE_WIDTH = 200
"""Columns of a table where the output is no terminal."""
SECTION = "stretto.experiments.benchmarks.section"
"""Key of the last result in the context of the command."""
SIZES = tuple(allreduces.SIZES)
PUSH_SIZES = tuple(parameter_server.SIZES)
MODELS = tuple(training_step.MODELS)


@click.group()
def bench() -> None:
    """Run a benchmark. Most compare Stretto with other libraries on this machine."""


agents = click.option("--agents", default="2,4", show_default=True, help="Numbers of agents, separated by commas.")
links = click.option("--link", default="tcp,shm", show_default=True, help="Transports, separated by commas.")
into_folder = click.option(
    "--folder", metavar="DIR", help="Replace this table in core.md and core.json in this directory."
)


@bench.command()
@agents
@links
@click.option(
    "--sizes",
    default=",".join(SIZES).replace(" ", ""),
    show_default=True,
    help="Sizes of the tensor, separated by commas.",
)
@into_folder
@_options.json
def allreduce(agents: str, link: str, sizes: str, json: str | None, folder: str | None) -> None:
    """All-reduce of one tensor, compared with Gloo and Open MPI."""
    counts, chosen, lengths = (
        _parse_counts(agents),
        _parse_choices("link", link, LINKS),
        _parse_choices("sizes", sizes, SIZES),
    )
    command = f"stretto bench allreduce --agents {agents} --link {link} --sizes {sizes}"
    _measure(json, lambda say: allreduces.run(counts, chosen, lengths, command, say), folder)


@bench.command("step")
@click.option("--agents", default="2", show_default=True, help="Numbers of agents, separated by commas.")
@links
@click.option(
    "--models",
    default=",".join(training_step.DEFAULT_MODELS),
    show_default=True,
    help=f"Models, separated by commas: {', '.join(MODELS)}. Each agent needs 8 GB for gpt-82m.",
)
@into_folder
@_options.json
def step_(agents: str, link: str, models: str, json: str | None, folder: str | None) -> None:
    """Training steps, compared with DistributedDataParallel and with training without communication."""
    counts, chosen, names = (
        _parse_counts(agents),
        _parse_choices("link", link, LINKS),
        _parse_choices("models", models, MODELS),
    )
    command = f"stretto bench step --agents {agents} --link {link} --models {models}"
    _measure(json, lambda say: training_step.run(counts, chosen, names, command, say), folder)


@bench.command("exchange")
@into_folder
@_options.json
def exchange_(json: str | None, folder: str | None) -> None:
    """One exchange of DiLoCo with 82 M parameters, compared with DiLoCo written by hand on Gloo."""
    _measure(json, lambda say: exchange.run("stretto bench exchange", say), folder)


@bench.command()
@into_folder
@_options.json
def overlap(json: str | None, folder: str | None) -> None:
    """How much of the communication overlaps with the backward pass."""
    _measure(json, lambda say: overlaps.run("stretto bench overlap", say), folder)


@bench.command()
@into_folder
@_options.json
def python(json: str | None, folder: str | None) -> None:
    """All-reduce while the training thread keeps Python's interpreter lock busy."""
    _measure(json, lambda say: busy_python.run("stretto bench python", say), folder)


@bench.command("memory")
@click.option("--link", default="tcp", show_default=True, help="Transports, separated by commas.")
@click.option(
    "--millions",
    type=click.IntRange(min=4),
    default=42,
    show_default=True,
    help="Parameters of the model, in millions.",
)
@into_folder
@_options.json
def memory_(link: str, millions: int, json: str | None, folder: str | None) -> None:
    """Memory that an agent needs in addition to training alone, in copies of the model, for several strategies."""
    chosen, command = _parse_choices("link", link, LINKS), f"stretto bench memory --link {link} --millions {millions}"
    _measure(json, lambda say: memory.run(chosen, millions, command, say), folder)


@bench.command("codec")
@into_folder
@_options.json
def codec_(json: str | None, folder: str | None) -> None:
    """Speed, compression ratio and error of every codec, on one core."""
    _measure(json, lambda say: codecs.run("stretto bench codec", say), folder)


@bench.command("scale")
@click.option("--agents", default="4,8,16,32,64", show_default=True, help="Numbers of agents, separated by commas.")
@into_folder
@_options.json
def scale_(agents: str, json: str | None, folder: str | None) -> None:
    """Time, connections and traffic per agent as their number grows, on this machine and simulated."""
    counts = _parse_counts(agents)
    _measure(json, lambda say: scaling.run(counts, f"stretto bench scale --agents {agents}", say), folder)


@bench.command("server")
@click.option(
    "--only", default=",".join(parameter_server.PARTS), show_default=True, help="Tables, separated by commas."
)
@links
@click.option(
    "--sizes",
    default=",".join(PUSH_SIZES).replace(" ", ""),
    show_default=True,
    help="Tensor sizes for push-pull, separated by commas.",
)
@click.option("--rounds", type=int, help="Number of measurements. [default: depends on the table]")
@_options.data
@click.option("--folder", metavar="DIR", help="Write server.md and server.json to this directory.")
def server_(only: str, link: str, sizes: str, rounds: int | None, data: str | None, folder: str | None) -> None:
    """The parameter server, in three tables.

    \b
    push-pull    push a gradient and pull the values, compared with plain sockets
    sparse       sparse compared with dense gradients of an embedding
    stragglers   training with one slow agent (needs root)

    The third trains fashion-mnist if --data has it, and digits otherwise.
    """
    parts, lengths = (
        _parse_choices("only", only, tuple(parameter_server.PARTS)),
        _parse_choices("sizes", sizes, PUSH_SIZES),
    )
    chosen = _parse_choices("link", link, LINKS)
    _check_folder(folder)
    found = stragglers.LARGE.find(Path(data)) if data and "stragglers" in parts else None
    console, where = _output.console(None), machine()
    sections = []
    for part in parts:
        sections.append(
            parameter_server.PARTS[part](
                parameter_server.Options(chosen, lengths, rounds, found), _output.printer(console)
            )
        )
        _print(console, sections[-1])
    if folder is not None:
        _write(folder, parameter_server.HEADING, where, sections)


@bench.command("all")
@click.option("--folder", metavar="DIR", help="Write core.md and core.json to this directory.")
@click.pass_context
def all_(context: click.Context, folder: str | None) -> None:
    """All benchmarks except those of the parameter server; takes about a quarter of an hour."""
    _check_folder(folder)
    where = machine()
    sections = []
    for command in (allreduce, step_, exchange_, overlap, python, memory_, scale_, codec_):
        context.invoke(command)
        sections.append(context.meta[SECTION])
    if folder is not None:
        _write(folder, CORE, where, sections)


def _check_folder(folder: str | None) -> None:
    if folder is not None and not Path(folder).is_dir():
        raise UsageError(f"--folder {folder}: there is no such folder; create it first")


def _write(folder: str, heading: Heading, where: Machine, sections: Sequence[Section]) -> None:
    write(Path(folder), heading, sections, where)
    _output.console(None).print(f"written: {folder}/{heading.name}.md and {heading.name}.json")


def _replace_section(folder: str, section: Section) -> None:
    """Replaces the table of the same title in the files that ``stretto bench all`` wrote."""
    path = Path(folder) / f"{CORE.name}.json"
    if not path.exists():
        raise UsageError(f"--folder {folder}: there is no {path.name}; write it first with stretto bench all --folder")
    before = decode_json(path.read_bytes(), Measured)
    section = msgspec.structs.replace(section, about=f"{section.about} The load average above does not apply.")
    sections = [section if one.title == section.title else one for one in before.sections]
    sections += [] if section in sections else [section]
    _write(folder, CORE, before.machine, sections)


def _parse_counts(text: str) -> list[int]:
    try:
        found = [int(part) for part in text.split(",")]
    except ValueError:
        raise UsageError(f"--agents {text}: give numbers separated by commas, for example 2,4") from None
    if min(found) < 2:
        raise UsageError(f"--agents {text}: give at least 2 agents")
    return found


def _parse_choices(option: str, text: str, known: tuple[str, ...]) -> list[str]:
    """Parses names that are separated by commas; case and spaces do not matter."""
    spelled = {name.lower().replace(" ", ""): name for name in known}
    found = [part.strip().lower().replace(" ", "") for part in text.split(",")]
    for part in found:
        if part not in spelled:
            raise UnknownName(f"choice of --{option}", part, spelled)
    return [spelled[part] for part in found]


def _measure(json: str | None, measure: Callable[[Say], Section], folder: str | None) -> None:
    _output.check_json(json)
    _check_folder(folder)
    console, where = _output.console(json), machine()
    section = measure(_output.printer(console))
    _print(console, section)
    _output.write_json(json, {"machine": where, "section": section})
    click.get_current_context().meta[SECTION] = section
    if folder is not None:
        _replace_section(folder, section)


def _print(console: Console, section: Section) -> None:
    table = Table(box=None, pad_edge=False, title=section.title, title_justify="left")
    for header in section.headers:
        table.add_column(header, overflow="fold")
    for row in section.cells:
        table.add_row(*row)
    if not console.is_terminal:
        console.width = FILE_WIDTH
    console.print(table)
    if section.about:
        console.print(section.about.replace("`", ""))
