"""``stretto lab``: emulates a network of hosts on this machine, to run programs in and to inject faults.

``stretto lab storm WORKLOAD`` trains a workload there while agents are killed and cut off, and reports how long they
took to recover.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click
import msgspec
from rich.console import Console
from rich.table import Table

from stretto.cli import _options, _output
from stretto.cli._workload_help import encoding_option
from stretto.core.quantities import parse_link
from stretto.errors import Disagreement, UsageError
from stretto.lab import switch, trial
from stretto.lab.analysis import Summary
from stretto.lab.faults import MIX, Kind
from stretto.lab.laboratory import subnet_of
from stretto.lab.switch import ALL_HOSTS, NetworkEmulator
from stretto.lab.trial import FaultOptions, LabOptions, Result

DEFAULT_MIX = ",".join(f"{kind}={weight:g}" for kind, weight in MIX.items())


@click.command()
@_options.workload
@click.option("--hosts", default=4, show_default=True, help="Number of hosts.")
@click.option("--agents-per-host", default=1, show_default=True, help="Number of agents on each host.")
@click.option("--rate", default="100mbit", show_default=True, help="Rate of each host's link, in each direction.")
@click.option("--delay", default="5ms", show_default=True, help="One-way delay between two hosts.")
@click.option("--loss", default="0", show_default=True, help="Packet loss on each link. A packet crosses two links.")
@click.option("--faults-per-hour", default=125.0, show_default=True, help="Number of faults per hour, of all kinds.")
@click.option("--minutes", default=20.0, show_default=True, help="Duration of the fault injection.")
@click.option("--calm", default=1.0, show_default=True, help="Minutes of training without faults first, as a baseline.")
@click.option("--mix", default=DEFAULT_MIX, show_default=True, help="Relative frequency of each kind of fault.")
@click.option(
    "--coordinator/--no-coordinator", default=True, show_default=True, help="Whether one fault kills the coordinator."
)
@_options.model
@_options.strategy
@_options.batch_size
@_options.seed
@_options.data
@encoding_option
@click.option("--keep", metavar="DIR", help="Keep the event log and the output of the hosts in this new directory.")
@_options.json
def storm(
    workload: str,
    hosts: int,
    agents_per_host: int,
    rate: str,
    delay: str,
    loss: str,
    faults_per_hour: float,
    minutes: float,
    calm: float,
    mix: str,
    coordinator: bool,
    seed: int,
    keep: str | None,
    json: str | None,
    **job_options: Any,
) -> None:
    """Train WORKLOAD on emulated hosts while faults are injected. Needs root.

    Agents and the coordinator are killed, agents are stopped for a while, and hosts are disconnected. The times and the
    affected agents follow from --seed. The result shows how long the agents took to recover.
    """
    _output.check_json(json)
    if hosts < 2 or agents_per_host < 1 or not calm > 0:
        raise UsageError("give --hosts 2 or more, --agents-per-host 1 or more, and --calm more than 0")
    lab_options = LabOptions(hosts=hosts, agents_per_host=agents_per_host, rate=rate, delay=delay, loss=loss)
    fault_options = FaultOptions(
        seed=seed,
        per_hour=faults_per_hour,
        seconds=60 * minutes,
        calm=60 * calm,
        mix=parse_mix(mix),
        coordinator=coordinator,
    )
    job = _options.build_job(
        workload,
        hosts * agents_per_host,
        link="tcp",
        seed=seed,
        epochs=None,
        seconds=fault_options.total_seconds,
        target=None,
        **job_options,
    )
    console = _output.console(json)
    with _folder(keep) as folder:
        result = trial.run(job, lab_options, fault_options, folder, _output.printer(console))
    show(console, result)
    _output.write_json(json, result)
    if not result.equal or result.account.torn:
        raise Disagreement(
            f"a guarantee was violated: the agents have {len(set(result.digests))} different weight checksums, and "
            f"disagree about {len(result.account.torn)} exchange rounds; run again with --seed {seed} --keep DIR, and "
            "report a bug with the files in that folder"
        )


def _folder(keep: str | None) -> AbstractContextManager[Path]:
    """Returns a context with a new folder, which is temporary unless ``keep`` names one."""
    if keep is None:
        return _temporary_folder()
    try:
        Path(keep).mkdir()
    except OSError as e:
        raise UsageError(f"--keep {keep}: {e.strerror}; give a new folder in an existing one") from e
    return nullcontext(Path(keep).absolute())


@contextmanager
def _temporary_folder() -> Iterator[Path]:
    with TemporaryDirectory(prefix="stretto-storm-") as name:
        yield Path(name)


def parse_mix(text: str) -> dict[Kind, float]:
    """Parses the option ``--mix``.

    >>> parse_mix("kill=2,cut=1")
    {'kill': 2.0, 'cut': 1.0}

    Raises:
        UsageError: the text has another form, or no weight is greater than 0.
    """
    found: dict[Kind, float] = {}
    for part in text.split(","):
        name, _, weight_text = part.partition("=")
        kind = next((known for known in MIX if known == name.strip()), None)
        try:
            weight = float(weight_text)
        except ValueError:
            weight = -1.0
        if kind is None or not 0 <= weight < float("inf"):
            raise UsageError(f"--mix {text}: give kinds and weights, for example {DEFAULT_MIX}")
        found[kind] = weight
    if not sum(found.values()):
        raise UsageError(f"--mix {text}: at least one weight must be greater than 0")
    return found


def show(console: Console, result: Result) -> None:
    """Prints the result as a table and a few lines."""
    table = Table(box=None, pad_edge=False)
    for name in ("fault", "count", "time until", "median, s", "maximum, s", "never"):
        table.add_column(name, justify="left" if name in ("fault", "time until") else "right")
    for summary in result.faults:
        for row in rows(summary):
            table.add_row(*row)
    console.print(table)
    report = result.account
    console.print(
        f"on average {_output.percent(report.taking_part)} of the agents alive took part in a step ({report.steps:,} "
        f"steps); {_output.percent(report.living)} of the agents were alive; throughput was "
        f"{_output.percent(report.throughput)} of what they reach without faults"
    )
    console.print(f"{len(report.false_alarms)} false alarms; {len(report.torn)} rounds about which the agents disagree")
    for line in [*report.false_alarms, *result.proofs]:
        console.print(line)
    equal = "equal" if result.equal else f"different, with the checksums {', '.join(result.digests)}"
    console.print(
        f"accuracy {_output.percent(result.accuracy)} after {result.steps:,} steps; the weights of agents "
        f"{', '.join(map(str, result.finished))} are {equal}"
    )


MEASURE_NAMES = {
    "next_commit": "next step of the others",
    "back": "the agent trains again",
    "noticed": "another agent notices it",
    "pause": "next exchange (longest pause)",
}


def rows(summary: Summary) -> list[tuple[str, ...]]:
    """Returns the rows of one kind of fault, one for each measure."""
    found: list[tuple[str, ...]] = []
    for name, spread in summary.measures.items():
        numbers = ("-", "-") if spread is None else (f"{spread[0]:.2f}", f"{spread[1]:.2f}")
        found.append(
            (summary.kind, str(summary.count), MEASURE_NAMES[name], *numbers, str(summary.missing[name] or ""))
        )
    return found


DEFAULT_NAME = "lab"


@click.group()
def lab() -> None:
    """Emulate a network of hosts on this machine, and run programs on them. Needs root.

    \b
    stretto lab up --hosts 4 --rate 100mbit --delay 5ms
    stretto lab exec 0 -- python server.py
    stretto lab cut 2; sleep 5; stretto lab heal 2
    stretto lab down
    """


name_option = click.option("--name", default=DEFAULT_NAME, show_default=True, help="Name of the emulated network.")


def link_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Adds the options that describe a link."""
    for option in (
        click.option(
            "--queue",
            metavar="SIZE",
            help="Size of each host's incoming queue. Packets that do not fit are dropped. Example: 1MiB.",
        ),
        click.option(
            "--loss", metavar="SHARE", help="Packet loss on each link. A packet crosses two links. Example: 0.5%."
        ),
        click.option("--delay", metavar="TIME", help="One-way delay between two hosts. Example: 5ms."),
        click.option("--rate", metavar="RATE", help="Rate in each direction. Example: 100mbit."),
    ):
        command = option(command)
    return command


@lab.command()
@click.option("--hosts", default=4, show_default=True, help="Number of hosts.")
@link_options
@click.option("--congestion", metavar="NAME", help="TCP congestion control of the hosts. [default: this machine's]")
@name_option
def up(hosts: int, congestion: str | None, name: str, **link: str | None) -> None:
    """Start an emulated network; it runs until `stretto lab down`."""
    quality = parse_link(**link)
    with switch.start_emulator(name, hosts, subnet_of(os.getpid()), owned=False, congestion=congestion) as process:
        emulator = NetworkEmulator(name)
        emulator.set(ALL_HOSTS, quality)
        process.returncode = 0  # the emulator outlives this process, so Popen must not wait for it
    _output.console(None).print(f"hosts 0 to {hosts - 1} are {emulator.address(0)} to {emulator.address(hosts - 1)}")


@lab.command("set")
@click.argument("host")
@link_options
@name_option
def set_(host: str, name: str, **link: str | None) -> None:
    """Change the link of HOST, a number or `all`, while programs run."""
    if not any(link.values()):
        raise UsageError("nothing to change; give --rate, --delay, --loss or --queue")
    NetworkEmulator(name).set(_parse_host(host), parse_link(**link))


@lab.command()
@click.argument("host")
@click.argument("other", default="all")
@name_option
def cut(host: str, other: str, name: str) -> None:
    """Disconnect HOST from all hosts, or only from OTHER.

    Packets are dropped silently, as when a cable is unplugged; connections are not reset.
    """
    NetworkEmulator(name).cut(_parse_host(host), _parse_host(other))


@lab.command()
@click.argument("host")
@click.argument("other", default="all")
@name_option
def heal(host: str, other: str, name: str) -> None:
    """Reconnect HOST after `stretto lab cut`."""
    NetworkEmulator(name).cut(_parse_host(host), _parse_host(other), yes=False)


@lab.command("exec", context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False})
@name_option
@click.argument("host", type=int)
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
def exec_(host: int, command: tuple[str, ...], name: str) -> None:
    """Run COMMAND on HOST."""
    if host < 0:
        raise UsageError(f"there is no host {host}; hosts are numbered from 0")
    words = NetworkEmulator(name).command_on(host, command[1:] if command[0] == "--" else command)
    os.execv(words[0], words)


@lab.command()
@name_option
def stats(name: str) -> None:
    """Print the traffic of each host's link as JSON."""
    click.echo(msgspec.json.encode(NetworkEmulator(name).stats()).decode())


@lab.command()
@name_option
def down(name: str) -> None:
    """Stop the emulated network and kill every process on its hosts."""
    NetworkEmulator(name).stop()


def _parse_host(text: str) -> int:
    if text == "all":
        return ALL_HOSTS
    if not text.isdigit():
        raise UsageError(f"{text!r} is not a host; give its number, or all")
    return int(text)


lab.add_command(storm)
