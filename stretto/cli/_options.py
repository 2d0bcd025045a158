"""Options that several commands share, and the checks that run before anything is started."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

import stretto
from stretto.cli import _output
from stretto.core.linux import usable_cores
from stretto.errors import UnknownName, UsageError
from stretto.launch.environment import LINKS, LINKS_WITH_SERVERS, parse_ports
from stretto.launch.gpus import GPU, count_here
from stretto.launch.local import LaunchOptions
from stretto.monitoring.trackers.targets import check_installed, parse_targets

if TYPE_CHECKING:
    from stretto.workloads import Workload
    from stretto.workloads.result import Baseline, Job


def _complete_workload(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[str]:
    from stretto.workloads import WORKLOADS  # noqa: PLC0415  imports torch

    return [name for name in WORKLOADS if name.startswith(incomplete)]


def _complete_strategy(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[str]:
    strategies = {"auto", *stretto.__all__} - {"Agent", "Strategy", "join", "parse"}
    return sorted(name for name in strategies if name.startswith(incomplete))


def _count_agents(ctx: click.Context, param: click.Parameter, text: str) -> int:
    try:
        return count_here() if text == GPU else int(text)
    except ValueError:
        raise click.BadParameter(f"{text!r} is not a valid integer, nor {GPU}.") from None


workload = click.argument("workload", default="digits", shell_complete=_complete_workload)
strategy = click.option(
    "--strategy",
    default="allreduce",
    show_default=True,
    help="Synchronization strategy, such as 'diloco(codec=int4)', or auto. See stretto strategies.",
    shell_complete=_complete_strategy,
)
agents = click.option(
    "--agents",
    "-n",
    default="4",
    metavar="N|gpu",
    show_default=True,
    callback=_count_agents,
    help="Number of agents (training processes). Use gpu for one agent per GPU.",
)
servers = click.option("--servers", default=0, show_default=True, help="Number of parameter servers.")
link = click.option(
    "--link", default="auto", show_default=True, help=f"Transport between the agents: {', '.join(LINKS)}."
)
seed = click.option(
    "--seed", default=0, show_default=True, help="Random seed for the initial weights and the sample order."
)
json = _output.json_option
model = click.option(
    "--model",
    help="Model to train, such as mlp, cnn or lstm for digits, or a Hugging Face model by name or path for text. "
    "[default: the workload's]",
)
batch_size = click.option(
    "--batch-size", type=int, help="Batch size per agent. [default: the workload's, divided by --agents]"
)
epochs = click.option("--epochs", type=int, help="Stop after this many epochs.")
seconds = click.option("--seconds", type=float, help="Stop after this many seconds of training.")
target = click.option("--target", type=float, help="Stop at this accuracy on the test data, from 0 to 1.")
data = click.option(
    "--data",
    metavar="PATH",
    envvar="STRETTO_DATA",
    show_envvar=True,
    help="File or directory with your own data. [default: download or generate the workload's dataset]",
)

_LAUNCH_OPTIONS = (
    click.option("--restarts", type=int, help="How many times to restart an agent that fails. [default: no limit]"),
    click.option(
        "--min-agents",
        type=int,
        help="Keep training with as few as this many agents, even without a majority (quorum). [default: a majority]",
    ),
    click.option(
        "--checkpoint",
        metavar="PATH",
        help="Checkpoint directory or URL. If it has a checkpoint, the run resumes from the newest one.",
    ),
    click.option(
        "--checkpoint-every", type=float, metavar="SECONDS", help="Seconds between checkpoints. [default: 30]"
    ),
    click.option(
        "--track",
        metavar="TRACKERS",
        envvar="STRETTO_TRACK",
        show_envvar=True,
        help="Log metrics to tensorboard[:DIR], mlflow[:URI] or wandb[:PROJECT]. Separate several with commas.",
    ),
)


def launch_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Adds the options that say what happens when agents die; see :func:`to_launch_options`."""
    for option in reversed(_LAUNCH_OPTIONS):
        command = option(command)
    return command


def host_setup(command: Callable[..., Any]) -> Callable[..., Any]:
    """Adds the options that say where a project is on the hosts."""
    same = "for all hosts or, with HOST=, for one. [default: the same as on this machine, or as in the run]"
    python = click.option(
        "--python", multiple=True, metavar="[HOST=]PATH", help=f"The Python interpreter that has Stretto, {same}"
    )
    folder = click.option("--folder", multiple=True, metavar="[HOST=]PATH", help=f"The working directory, {same}")
    copy = click.option(
        "--copy",
        is_flag=True,
        help="Copy the current directory to the hosts first, except for the files in .gitignore. If a host lacks "
        "those, a message shows how to send them.",
    )
    return python(folder(copy(command)))


outer_addresses = click.option(
    "--address",
    multiple=True,
    metavar="HOST=ADDRESS[:PORT]",
    help="Where the other hosts reach the port of HOST, if a router or a container maps it. [default: found out]",
)


def to_launch_options(
    agents: int,
    *,
    restarts: int | None,
    min_agents: int | None,
    checkpoint: str | None,
    checkpoint_every: float | None,
    ports: str | None = None,
    track: str | None = None,
    here: bool = True,
) -> LaunchOptions:
    """Checks the values of :func:`launch_options` for a run with ``agents`` agents, which are ``here`` or on hosts.

    Raises:
        UsageError: a value is out of range, or an option needs another one.
    """
    if restarts is not None and restarts < 0:
        raise UsageError(f"--restarts {restarts}: give 0 or more")
    if min_agents is not None and not 1 <= min_agents <= agents:
        raise UsageError(f"--min-agents {min_agents} of {agents} agents: give 1 to {agents}")
    if checkpoint_every is not None and not 0 < checkpoint_every < float("inf"):
        raise UsageError(f"--checkpoint-every {checkpoint_every:g}: give more than 0 seconds")
    if checkpoint_every is not None and checkpoint is None:
        raise UsageError("--checkpoint-every says how often to save; give --checkpoint PATH too, to say where")
    if ports is not None:
        parse_ports(ports)
    targets = parse_targets(track or "")
    check_installed(targets if here else ())
    return LaunchOptions(
        restarts=restarts,
        min_agents=min_agents,
        checkpoint=checkpoint,
        checkpoint_every=checkpoint_every,
        ports=ports,
        track=track or None,
    )


def _count_threads(agents: int) -> int:
    """Returns the number of threads of each agent: ``OMP_NUM_THREADS``, or else an equal part of the cores."""
    wanted = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0].strip()
    return int(wanted) if wanted.isdecimal() and int(wanted) else max(1, usable_cores() // agents)


def check_agents(count: int) -> None:
    """Raises UsageError unless there is at least one agent."""
    if count < 1:
        raise UsageError(f"{count} agents cannot train; give --agents 1 or more")


def parse_agent_range(agents: str, *, allow_range: bool) -> tuple[int, int]:
    """Parses a number of agents, ``4``, or a range, ``4:16``; returns the least and the greatest number.

    Raises:
        UsageError: the text is neither, or it is a range and ``allow_range`` is false.
    """
    least, colon, most = agents.partition(":")
    if not least.removeprefix("-").isdecimal() or (colon and not (allow_range and most.isdecimal())):
        raise UsageError(f"--agents {agents}: give a whole number{', or a range such as 4:16' if allow_range else ''}")
    check_agents(int(least))
    if colon and int(most) < int(least):
        raise UsageError(f"--agents {agents}: the first number of a range must not be greater than the second")
    return int(least), int(most or least)


def check_servers(count: int, link: str) -> None:
    """Raises UsageError if the number is negative, or if the link does not support parameter servers."""
    if count < 0:
        raise UsageError(f"there cannot be {count} servers; give --servers 0 or more")
    if count and link not in LINKS_WITH_SERVERS and link in LINKS:
        raise UsageError(f"link {link} does not support parameter servers; use --link tcp, or leave --servers out")


def check_link(name: str) -> None:
    """Raises UnknownName if there is no such link."""
    if name not in LINKS:
        raise UnknownName("link", name, LINKS)


def canonical_strategy(strategy: str) -> str:
    """Returns the canonical text of a strategy, or of ``auto``.

    Raises:
        UsageError: see :func:`stretto.core.registry.parse`.
    """
    import stretto.strategies  # noqa: F401, PLC0415  registers the strategies
    from stretto.autotune.auto import parse_strategy_or_auto  # noqa: PLC0415

    return str(parse_strategy_or_auto(strategy))


def build_job(
    workload: str,
    agents: int,
    *,
    strategy: str,
    model: str | None,
    link: str,
    batch_size: int | None,
    data: str | None,
    checkpoint: str | None = None,
    use: Mapping[str, str] | None = None,
    with_baseline: bool = False,
    **limits: Any,
) -> Job:
    """Checks the options of a training job, finds its data, and returns the job. Its ``folder`` is set at the start.

    Args:
        checkpoint: where the job continues from. It then has the model, settings and choices with which it began.
        use: the files and columns that the user has named, by role.
        with_baseline: fit the baseline of the workload for the result.

    Raises:
        UsageError: an option is out of range, or there are more agents than samples.
        DataError: the data are missing or damaged.
    """
    from stretto import workloads  # noqa: PLC0415  imports torch, which `stretto run` does not need
    from stretto.workloads.phases import phase, reporting  # noqa: PLC0415
    from stretto.workloads.readers.choices import Choices  # noqa: PLC0415
    from stretto.workloads.result import Job  # noqa: PLC0415
    from stretto.workloads.saved_model import to_resume  # noqa: PLC0415

    chosen = workloads.get(workload)
    check_agents(agents)
    check_link(link)
    _check_limits(**limits)
    strategy = canonical_strategy(strategy)
    earlier = to_resume(chosen, checkpoint) if checkpoint else None
    model = model or (earlier.model if earlier else None) or chosen.default_model
    if model not in chosen.models and Path(model).is_dir():
        model = str(Path(model).absolute())  # so that stretto predict finds it from another folder
    settings, trained = (earlier.settings, earlier.metadata) if earlier else ({}, {})
    with reporting(), phase(f"loading {model}"):
        chosen = replace(chosen.with_model(model).using(Choices(use or {}, trained)), **settings)
    if batch_size is not None and batch_size < 1:
        raise UsageError(f"--batch-size {batch_size}: give at least 1")
    with reporting(), phase("preparing the data"):
        found = chosen.find(_data_path(chosen, data))
        samples, prepared, baseline = _prepare_data(chosen, found, with_baseline)
    if agents > samples:
        raise UsageError(f"more agents than samples: {agents} agents, {samples} samples of {workload}")
    return Job(
        workload=workload,
        model=model,
        strategy=strategy,
        link=link,
        batch_size=batch_size or chosen.batch_size_for(agents),
        data=str(found) if found else None,
        folder="",
        threads=_count_threads(agents),
        prepared=prepared,
        settings=dict(settings),
        baseline=baseline,
        **limits,
    )


def _prepare_data(
    workload: Workload, found: Path | None, with_baseline: bool
) -> tuple[int, str | None, Baseline | None]:
    """Reads the data, so that a wrong file is one message here and not one of each agent.

    Returns the number of training samples, a file with the data for the agents, and the baseline. The file is None if
    the data need no files, or outside of a command, at whose end the file is removed.
    """
    from stretto.workloads import prepared_data  # noqa: PLC0415  imports torch

    context = click.get_current_context(silent=True)
    known: dict[Any, tuple[int, str | None, Baseline | None]]
    known = context.meta.setdefault(f"{__name__}.data", {}) if context is not None else {}
    key = workload.name, workload.default_model, found
    if key not in known:
        data, path = workload.load(found), None
        if context is not None and found is not None:
            folder = context.with_resource(tempfile.TemporaryDirectory(prefix="stretto-data-"))
            prepared_data.write(Path(path := os.path.join(folder, "data.safetensors")), data)
        known[key] = len(data.train[1]), path, data.baseline() if with_baseline and data.baseline else None
    return known[key]


def _data_path(workload: Workload, data: str | None) -> Path | None:
    """Returns the file or folder to read from, or None to download or generate the data.

    ``$STRETTO_DATA`` serves all workloads, so it need not hold the data of a workload that can generate its own.

    Raises:
        UsageError: the workload takes no files, and the user names one.
    """
    context = click.get_current_context(silent=True)
    from_environment = context is not None and context.get_parameter_source("data") is ParameterSource.ENVIRONMENT
    if data is None or (workload.can_generate and from_environment and not Path(data, workload.name).exists()):
        return None
    if not workload.takes_data:
        raise UsageError(
            f"{workload.name} has its data in the package and takes no --data; stretto train --help lists the "
            "workloads for your own files"
        )
    return Path(data)


def _check_limits(*, seed: int, epochs: int | None, seconds: float | None, target: float | None) -> None:
    if not -(2**63) <= seed < 2**63:
        raise UsageError(f"--seed {seed} does not fit 64 bits")
    if epochs is not None and epochs < 1:
        raise UsageError(f"--epochs {epochs}: give at least 1")
    if seconds is not None and not 0 < seconds < float("inf"):
        raise UsageError(f"--seconds {seconds:g}: give more than 0")
    if target is not None and not 0 < target <= 1:
        raise UsageError(f"--target {target:g}: accuracy is from 0 to 1, for example 0.95")
