"""``stretto join -- COMMAND``: runs a training for one machine on several machines, linked at their optimizers."""

from __future__ import annotations

import dataclasses
import math
import os
import secrets
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import click
from msgspec.structs import replace

from stretto.cli import _event_logs, _options, _runs_on_hosts
from stretto.cli._runs_on_hosts import say
from stretto.core.command_secrets import check_filled_in, hide_secrets
from stretto.core.linux import usable_cores
from stretto.core.signals import FOR_SCRIPTS, do_nothing
from stretto.core.user_messages import Detail
from stretto.errors import Disagreement, UsageError
from stretto.hooks.data.choice import check_choice
from stretto.hooks.settings import ALLREDUCE, ALLREDUCE_BY_BITS, Options
from stretto.hooks.shared.environment import describe_variables
from stretto.joined import local_runs
from stretto.joined.backup.buckets import check_url, list_requirements
from stretto.joined.backup.reporting import describe_plan
from stretto.joined.hosts import alone, invited, on_hosts, unfinished
from stretto.joined.hosts import invitation as invitations
from stretto.joined.hosts.home_backup import mention_old_backups, send_backup
from stretto.joined.hosts.invitation import read_invitation
from stretto.joined.launch import BACKUP_LIMIT, Launch
from stretto.joined.launcher import (
    check_options,
    check_unchanged,
    continuing,
    launch_of,
    make_job,
    resuming,
    resuming_from_bucket,
    run_imitated,
)
from stretto.joined.result import collecting, preparing
from stretto.joined.result.places import check_place, folder_of
from stretto.joined.same_command import OtherTraining
from stretto.joined.strategy_option import check_strategy
from stretto.launch.cluster_file import DEFAULT_PORT
from stretto.launch.display import Display
from stretto.launch.hosts import launcher
from stretto.launch.hosts.installing import install_where_missing
from stretto.launch.hosts.run import Host, Job, Run
from stretto.launch.hosts.run_folder import RunFolder, known_runs
from stretto.launch.hosts.script_files import changed_files, checksums_of_command
from stretto.launch.local import LaunchOptions
from stretto.launch.output import print_line
from stretto.launch.state_folder import state_folder

_MACHINES: Final = click.IntRange(1, invitations.MAX_MACHINES)


_GROUPS: Final = {
    "Common options": ("hosts", "machines", "local", "install", "copy", "output", "resume", "fastest"),
    "Dividing the work": ("divide", "strategy", "steps", "share", "data", "trust_data", "lr_factor", "divide_schedule"),
    "Failures": ("backup", "backup_limit", "restarts", "min_machines", "resume_from"),
}
_SHORT_HELP: Final = """\
Usage: stretto join [OPTIONS] [INVITATION] -- COMMAND...

Run an unchanged PyTorch script so that it survives failures, on this machine or
on several. The same line continues an interrupted run.

  stretto join --backup s3://bucket/runs -- python train.py
  stretto join --hosts a,b,c --copy --output out -- python train.py

Options:
  --hosts A,B,C  Run the command on these hosts over ssh.
  --copy         With --hosts: copy this project to them.
  --install      With --hosts: install Stretto where it is missing.
  --machines N   Begin here, and print the line for the other machines.
  --local N      Run N copies on this machine, which divide its GPUs.
  --output DIR   The folder that the command writes, to back up and to fetch.
  --backup URL   Keep the run in a bucket, so that it outlives all machines.
  --resume       Continue the run that was stopped last in this folder.
  --fastest      Allow larger batches if they are far faster. That trains
                 another model.
  --help         Show all options."""


class _CommandAfterDashes(click.Command):
    """Everything after ``--`` is the user's command, so that Stretto's options can stand around the invitation."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        at = args.index("--") if "--" in args else len(args)
        ctx.meta["command"] = tuple(args[at + 1 :])
        if "-h" in args[:at]:
            click.echo(_SHORT_HELP)
            ctx.exit()
        if not ctx.meta["command"] and "--help" not in args:
            raise UsageError("put your training command after --, as in: stretto join -- python train.py")
        rest = super().parse_args(ctx, args[:at])
        if rest:  # (click would repeat them, and one may be the invitation)
            raise UsageError("only one invitation and Stretto's options may stand before --; see stretto join --help")
        return rest

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        options = (one for one in self.get_params(ctx) if isinstance(one, click.Option))
        records = {one.name: record for one in options if (record := one.get_help_record(ctx))}
        groups = {title: [records.pop(name) for name in names] for title, names in _GROUPS.items()}
        for title, rows in (groups | {"Hosts, network and more": [*records.values()]}).items():
            with formatter.section(title):
                formatter.write_dl(rows)

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return [*super().collect_usage_pieces(ctx), "-- COMMAND..."]


@click.command(cls=_CommandAfterDashes, context_settings={"allow_extra_args": True})
@click.option(
    "--machines",
    type=_MACHINES,
    metavar="N",
    help="Begin a run of N machines here, and print the line for the others. [default: 1]",
)
@click.option("--hosts", metavar="A,B,C", help="Run the command on these hosts over ssh.")
@click.option(
    "--local", type=_MACHINES, metavar="N", help="Run N copies of the command on this machine, which divide its GPUs."
)
@click.option(
    "--fastest",
    is_flag=True,
    help="Allow larger batches or local steps if they are far faster. That trains another model. Without it, the run "
    "keeps the script's batches, steps and optimizer.",
)
@click.option(
    "--divide",
    type=click.Choice(["auto", "steps", "turns", "epochs"]),
    help="steps: the machines share each step, so the script keeps its model. turns: each machine trains some of the "
    "batches, and the loop keeps its count. epochs: each machine trains a share of each epoch, in fewer steps. auto: "
    "steps or one machine; with --fastest also turns. "
    "[default: auto; epochs with --steps, --lr-factor, --divide-schedule, --data own or a strategy with local steps]",
)
@click.option(
    "--strategy",
    metavar="TEXT",
    help="allreduce shares steps, and sums their gradients on any link. With "
    "allreduce(codec=scaled_int4) or scaled_int8, they are quantized. A strategy with "
    "local steps, such as diloco, fixes the interval and makes --divide default to epochs; a slow machine then makes "
    "all its steps, and each script that does not lag keeps its own learning rates. Both turn off the default "
    "--lr-factor and the guessing of shares. [default: shared steps all-reduce, with the least quantization that costs "
    "little time. Divided epochs, and links that are far too slow, get DiLoCo with an interval that suits the link]",
)
@click.option(
    "--data",
    metavar="CHOICE",
    help="Which DataLoader is divided among the machines. auto: the one that trains. loader=2 or loader=1,3: those "
    "with these numbers, in the order in which the script creates them. all: every loader. own: none, for machines "
    "with their own files. [default: auto]",
)
@click.option(
    "--trust-data",
    is_flag=True,
    help="Read no samples for comparison, and skip these checks: that all machines have the same samples and splits, "
    "that their early batches and model inputs differ, that the loaders named by --data train, and that a resumed "
    "batch sampler repeats nothing.",
)
@click.option(
    "--steps",
    type=click.IntRange(1),
    metavar="N",
    help="With divided epochs, the last optimizer step of a loop of your own that does not end with an epoch. "
    "That step exchanges weights.",
)
@click.option(
    "--divide-schedule",
    is_flag=True,
    help="Run a learning rate scheduler that counts steps N times as fast on N machines. For a script that computes "
    "its schedule from len(dataset).",
)
@click.option(
    "--lr-factor",
    type=float,
    metavar="X",
    help="Multiply all learning rates by X inside optimizer steps; 1 keeps the script's rates. [default: for Adam and "
    "its relatives, 1.3, 1.7 or 2.2 if 2, 4 or 8 machines divide an epoch, with a shorter momentum; 1 with --strategy "
    "or --steps. Shared steps get a similar factor during local SGD with an interval of 4]",
)
@click.option(
    "--share",
    metavar="X",
    help="The speed of this machine relative to the others, which fixes its part of each step or epoch. With --hosts "
    "or --local, one number for each machine, as in 2,1,1.",
)
@click.option(
    "--exchange-gpu",
    type=click.IntRange(0),
    metavar="K",
    help="Compute exchanges on GPU K, which loses the memory of one more process to that. [default: on the CPU]",
)
@click.option(
    "--restarts", type=click.IntRange(0), metavar="N", help="Restart a failed command at most N times. [default: any]"
)
@click.option(
    "--min-machines",
    type=click.IntRange(1),
    metavar="N",
    help="Begin and keep training with N machines, even without a majority. [default: all invited machines "
    "begin, and a majority goes on]",
)
@click.option(
    "--port",
    type=click.IntRange(1, 65535),
    help=f"The TCP port to listen on. [default: {DEFAULT_PORT} on the first of several --machines, else any]",
)
@click.option(
    "--address",
    multiple=True,
    metavar="[HOST=]ADDRESS[:PORT]",
    help="Where the others reach that port, if a router or a container maps it. With --hosts, name the HOST.",
)
@click.option(
    "--machine",
    type=click.IntRange(0),
    metavar="K",
    help="With an invitation: the number of this machine, which replaces {machine}. [default: the lowest free one]",
)
@click.option(
    "--output",
    metavar="DIR",
    help="The folder that the command writes. A replacement gets a copy of it, and at the end so does this machine.",
)
@_runs_on_hosts.destination_option
@click.option("--resume", is_flag=True, help="Continue the run that was stopped last in this working folder.")
@click.option("--resume-from", metavar="RUN", help="Continue an earlier run. RUN is part of its name.")
@click.option(
    "--backup",
    metavar="URL|off",
    help="Where the saved run and the checkpoints outlive all machines, for --resume: a bucket such as "
    "s3://bucket/runs. [default: with --hosts, on this machine while it is attached]",
)
@click.option(
    "--backup-limit",
    type=float,
    metavar="GB",
    help=f"The gigabytes that backups may send in an hour, on average. [default: {BACKUP_LIMIT:g}]",
)
@click.option("--ssh", help="The ssh command for --hosts, with its options. [default: ssh]")
@_options.host_setup
@click.option(
    "--install",
    is_flag=True,
    help="With --hosts: install this Stretto on hosts that lack it, in an environment of its own.",
)
@click.option("--detach", is_flag=True, help="With --hosts: run in the background. See stretto status, logs and stop.")
@_runs_on_hosts.all_output_option
@click.argument("invitation", required=False)
def join(invitation: str | None, **given: Any) -> None:
    """Run COMMAND, a training for one machine, unchanged on this machine or on several that train one model.

    Each machine runs the whole command on its part of the data. Stretto exchanges the gradients or the weights, and
    restarts a command that fails.

    The same line continues a run that was interrupted, from the disks or from a backup, if the script begins as it did
    at first. After Ctrl-C or an edit of the script, that takes --resume.

    \b
    stretto join --backup s3://bucket/runs --output out -- python train.py
    stretto join --machines 3 -- accelerate launch train.py    on the first machine; prints the invitation
    stretto join INVITATION -- accelerate launch train.py      on each other machine
    stretto join --hosts a,b,c -- torchrun --nproc-per-node 4 train.py
    stretto join --local 2 -- python train.py

    INVITATION contains the secret of the run. It may also be the path of a file, or be in STRETTO_INVITATION.
    In COMMAND, {machine} and {machines} are replaced by the number of the machine, from 0, and by their count.
    """
    for number in FOR_SCRIPTS:
        signal.signal(number, do_nothing)
    given["invitation"] = invitation
    given["resume"] |= given["resume_from"] is not None
    if not any(given[name] for name in _OPTIONS_OF_WAY) and invitations.VARIABLE in os.environ:
        given["invitation"] = os.environ[invitations.VARIABLE]
    resumes_one_copy = given["local"] == 1 and given["resume"] and given["resume_from"] is None
    if _means_this_machine(given):
        given |= {"machines": 1, "local": None}
    way = _find_way(given)
    launch = _make_launch(click.get_current_context().meta["command"], given)
    _check_command(launch.command, runs_here=way != "hosts")
    if resumes_one_copy and local_runs.has_unfinished(launch):
        raise UsageError(
            "--local 1 cannot continue the run that several copies of this command have saved; give --local 2 or more. "
            "To continue a run of this machine alone, leave --local out"
        )
    run = {"hosts": _run_on_hosts, "local": _imitate}.get(way, _run_invited)
    sys.exit(_run_own_training(run, launch, given))


def _run_own_training(run: Callable[[Launch, dict[str, Any]], int], launch: Launch, given: dict[str, Any]) -> int:
    """If the run that the command continues proves to be another training, the command starts again without it."""
    while True:
        try:
            return run(launch, given)
        except OtherTraining as e:
            is_own = e.seed in (launch.options.seed, *launch.rejected)  # (it has changed while this job was running)
            if is_own or e.exit_code != Disagreement.exit_code:  # (a signal may have come meanwhile)
                return e.exit_code
            launch = replace(launch, rejected=launch.rejected | {e.seed: e.changed})


_OPTIONS_OF_RUN: Final = (
    "fastest",
    "divide",
    "strategy",
    "data",
    "trust_data",
    "steps",
    "lr_factor",
    "divide_schedule",
)
_OPTIONS_OF_SSH: Final = ("ssh", "python", "folder", "copy", "install", "detach", "fetch_to")
_OPTIONS_OF_BACKUP: Final = ("backup", "backup_limit")
_OPTIONS_OF_WAY: Final = {
    "invitation": ("machine", "port", "address", "resume"),
    "machines": ("resume", "port", "address", *_OPTIONS_OF_RUN, *_OPTIONS_OF_BACKUP),
    "hosts": ("port", "address", "resume", *_OPTIONS_OF_SSH, *_OPTIONS_OF_RUN, *_OPTIONS_OF_BACKUP),
    "local": ("resume", *_OPTIONS_OF_RUN),
}


def _is_given(value: object) -> bool:
    return value is not None and value is not False and value != ()


def _means_this_machine(given: dict[str, Any]) -> bool:
    """``--local 1`` is a trial like ``--local 2``, unless an option asks for a run that lasts."""
    ways = [way for way in _OPTIONS_OF_WAY if given[way] is not None]
    lasts = any(_is_given(given[name]) for name in _OPTIONS_OF_WAY["machines"] if name not in _OPTIONS_OF_RUN)
    return not ways or (ways == ["local"] and given["local"] == 1 and lasts)


def _check_division(launch: Launch, given: dict[str, Any]) -> None:
    """Refuse divided epochs and local steps for one machine."""
    asked = {
        "--divide epochs": given["divide"] == "epochs",
        "--data own": given["data"] == "own",
        "--divide-schedule": given["divide_schedule"],
        "--steps": given["steps"],
        "--lr-factor": given["lr_factor"],
        "a --strategy with local steps": launch.options.strategy not in (None, *ALLREDUCE_BY_BITS.values()),
    }
    if launch.machines == 1 and (option := next(filter(asked.get, asked), None)):
        raise UsageError(
            f"{option} is for several machines, and this run has one; leave it out, or name more with --machines N, "
            "--hosts A,B or --local N"
        )


def _find_way(given: dict[str, Any]) -> str:
    """Returns the argument that says where the machines are, and refuses the options that do not go with it."""
    ways = [way for way in _OPTIONS_OF_WAY if given[way]]
    if ways == ["invitation", "machines"]:  # (an invitation in advance)
        ways = ["machines"]
    if not ways:  # (a variable that failed to be set must not make each machine train alone)
        raise UsageError(f"--hosts, the invitation or {invitations.VARIABLE} is empty; fill it in, or leave it out")
    if len(ways) > 1:
        raise UsageError("give only one of --machines N, an invitation, --hosts A,B,C and --local N before --")
    others = {name for names in _OPTIONS_OF_WAY.values() for name in names} - set(_OPTIONS_OF_WAY[ways[0]])
    for name in sorted(others):
        if _is_given(given[name]):
            if ways == ["invitation"] and name in _OPTIONS_OF_WAY["machines"]:
                raise UsageError(f"the first machine chooses --{name.replace('_', '-')} for all; leave it out here")
            if given["machines"] == 1:
                needed = "an invitation" if name in _OPTIONS_OF_WAY["invitation"] else "--hosts"
                raise UsageError(f"--{name.replace('_', '-')} needs {needed}; add that, or leave the option out")
            way = "an invitation" if ways[0] == "invitation" else f"--{ways[0]}"
            raise UsageError(f"--{name.replace('_', '-')} does not work with {way}; leave it out")
    return ways[0]


def _check_command(command: tuple[str, ...], *, runs_here: bool) -> None:
    check_filled_in(command)
    if runs_here and "{" not in command[0] and shutil.which(command[0]) is None:
        hint = "to run a script, put python before it" if command[0].endswith(".py") else "check PATH"
        raise UsageError(f"there is no program {hide_secrets(command)[0]!r}; {hint}")


def _make_launch(command: tuple[str, ...], given: dict[str, Any]) -> Launch:
    strategy = None if given["strategy"] is None else check_strategy(given["strategy"])
    if (factor := given["lr_factor"]) is not None and not 0 < factor < math.inf:
        raise UsageError(f"--lr-factor {factor:g}: give a number above 0; 1 keeps the script's learning rates")
    if (limit := given["backup_limit"]) is not None and not 0 < limit < math.inf:
        raise UsageError(f"--backup-limit {limit:g}: give a number above 0, or use --backup off")
    data = check_choice(given["data"] or "auto")
    divide = _choose_divide(given, strategy)
    if given["fastest"] and (divide != "auto" or strategy is not None or given["share"]):
        names = ("strategy", "share", "steps", "lr_factor", "divide_schedule", "divide", "data")
        rival = next(name for name in names if _is_given(given[name]) and given[name] != "auto").replace("_", "-")
        raise UsageError(
            f"--fastest lets the run choose how it divides the work, but --{rival} fixes that; leave one out"
        )
    options = Options(
        fastest=bool(given["fastest"]),
        strategy=strategy,
        divide=divide,
        may_train_alone=divide == "auto" and strategy is None,
        data=data,
        trusts_data=given["trust_data"],
        lr_factor=factor,
        divides_schedule=given["divide_schedule"],
        last_step=given["steps"],
        seed=secrets.randbits(31),
    )
    return Launch(
        command=command,
        options=options,
        restarts=given["restarts"],
        exchange_gpu=given["exchange_gpu"],
        output=_choose_output(given),
        backup="" if given["backup"] is None else check_url(given["backup"]),
        backup_limit=limit or BACKUP_LIMIT,
        task=os.environ.get("SLURM_ARRAY_TASK_ID", ""),
        variables=describe_variables(os.environ, options.seed),
        accepts_changes=given["resume"],
    )


def _choose_output(given: dict[str, Any]) -> str:
    """What a script writes to the working folder of this machine needs no copy, and a backup has it anyway."""
    output: str = given["output"] or ""
    stays_here = given["local"] or (given["machines"] == 1 and not given["invitation"])
    return "" if stays_here and os.path.realpath(output) == os.getcwd() else output


def _choose_divide(given: dict[str, Any], strategy: str | None) -> str:
    """A command that was written for divided epochs keeps them."""
    rival = "--data own" if given["data"] == "own" else "--divide-schedule" if given["divide_schedule"] else ""
    if given["divide"] == "turns":
        if rival:
            raise UsageError(
                f"with --divide turns, each script makes all steps, which {rival} rules out; leave one out"
            )
        return "turns"
    all_reduces = strategy in ALLREDUCE_BY_BITS.values()
    if all_reduces or given["divide"] == "steps":
        if rival or given["divide"] == "epochs":
            option = f"--strategy {ALLREDUCE}" if all_reduces else "--divide steps"
            raise UsageError(f"{option} shares steps, which {rival or '--divide epochs'} rules out; leave one out")
        return "steps"
    is_for_epochs = strategy is not None or given["steps"] is not None or given["lr_factor"] is not None
    return "epochs" if rival else given["divide"] or ("epochs" if is_for_epochs else "auto")


def _parse_shares(text: str | None, count: int) -> tuple[float, ...]:
    if text is None:
        return ()
    with suppress(ValueError):
        shares = tuple(map(float, text.split(",")))
        if len(shares) == count and all(0 < share < math.inf for share in shares):
            return shares
    wanted = "one number above 0, for this machine" if count == 1 else f"{count} numbers above 0, separated by commas"
    raise UsageError(f"--share {text}: give {wanted}")


def _launch_options(machines: int, given: dict[str, Any]) -> LaunchOptions:
    if (given["min_machines"] or 0) > machines:
        raise UsageError(f"--min-machines {given['min_machines']} of {machines} machines: give 1 to {machines}")
    return LaunchOptions(restarts=given["restarts"], min_agents=given["min_machines"])


def _begin_event_log(launch: Launch) -> dict[str, str]:
    return _event_logs.begin(Job(script="", command=launch.command).title)


def _make_display(given: dict[str, Any]) -> Display:
    return Display(print_line, is_brief=not given["all_output"])


def _imitate(launch: Launch, given: dict[str, Any]) -> int:
    machines = given["local"]
    threads = os.environ.get("OMP_NUM_THREADS", str(max(1, usable_cores() // machines)))
    launch = replace(
        launch, machines=machines, threads=threads, gpus=_find_gpus(), shares=_parse_shares(given["share"], machines)
    )
    _check_division(launch, given)
    if launch.output:
        check_place(folder_of(launch, 0))
    options = _launch_options(machines, given)

    def train(launch: Launch) -> int:
        return run_imitated(launch, machines, options, _begin_event_log(launch), _make_display(given))

    if machines == 1:
        say("--local 1 restarts a crashed script, but saves no run for a later command. For that, leave --local out")
        return train(launch)
    return local_runs.run_saved(launch, train, (given["resume_from"] or "") if given["resume"] else None)


def _find_gpus() -> tuple[str, ...]:
    if (visible := os.environ.get("CUDA_VISIBLE_DEVICES")) is not None:
        return tuple(filter(None, visible.split(",")))
    return tuple(str(index) for index, _ in enumerate(Path("/dev").glob("nvidia[0-9]*")))


def _run_invited(launch: Launch, given: dict[str, Any]) -> int:
    invitation = read_invitation(given["invitation"]) if given["invitation"] else None
    machines = invitation.machines if invitation else given["machines"]
    index = 0 if given["machines"] else given["machine"]
    if given["machines"] not in (None, machines):
        raise UsageError(
            f"--machines {given['machines']}: the invitation is for {machines} machines; give that number, or leave "
            "out the invitation"
        )
    if index is not None and index >= machines:
        raise UsageError(f"--machine {index}: the machines of this run have the numbers 0 to {machines - 1}")
    threads, shares = os.environ.get("OMP_NUM_THREADS"), _parse_shares(given["share"], 1)
    request = invited.Request(
        launch=replace(launch, machines=machines, threads=threads, shares=shares, is_invited=True),
        options=_launch_options(machines, given),
        invitation=invitation,
        index=index,
        port=given["port"],
        outer=invitations.check_addresses(given["address"]),
        resumes=given["resume"],
        run_name=given["resume_from"] or "",
        chooses_options=bool(given["machines"]),
    )
    _check_division(request.launch, given)
    _find_writable_state_folder()
    return invited.take_part(request, _make_display(given))


def _find_writable_state_folder() -> None:
    folder = state_folder()
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
            file.write(b"x")
    except OSError as e:
        os.environ["XDG_STATE_HOME"] = other = tempfile.mkdtemp(prefix="stretto-state-")
        say(
            f"{folder} cannot be written ({e.strerror}), so the run is in a temporary folder. To see its status or "
            f"to return to it, set XDG_STATE_HOME={other}"
        )


def _count_machines(hosts: Sequence[Host], given: dict[str, Any]) -> int:
    machines = sum(host.agents for host in hosts)
    if not machines or any(host.agents > 1 for host in hosts):
        raise UsageError(
            f"--hosts {given['hosts']}: name at least one host that trains, each once and without a count above 1. The "
            "command says how many processes a host runs"
        )
    return machines


def _run_on_hosts(launch: Launch, given: dict[str, Any]) -> int:
    hosts = launcher.parse_hosts(given["hosts"], given["python"], given["folder"], given["address"], say=say)
    machines = _count_machines(hosts, given)
    options = dataclasses.replace(_launch_options(machines, given), ports=given["port"] and str(given["port"]))
    launch = replace(launch, machines=machines, shares=_parse_shares(given["share"], machines))
    _check_division(launch, given)
    destination = _find_destination(launch, given["fetch_to"])
    former, name = _find_former_run(launch, hosts, given)
    if former is not None and former.outcome is None:
        return _return_to(former, launch, given)
    if former is not None and former.outcome is not None and on_hosts.is_awaited(former, launch):
        say(f"{former.display_name} {launcher.describe_outcome(former)}")
        if on_hosts.finish(former, given["ssh"], given["fetch_to"], has_finished=False):
            say("nothing was trained now, since this command had finished before. To train again, repeat it")
            return former.outcome.exit_code
    if given["resume"]:
        launch = _resume_on_hosts(former, launch, name)
        on_hosts.finish_others(hosts, given["ssh"], but=launch.resumes)
    elif given["detach"] and former is not None and former.outcome is not None and former.outcome.changed:
        launch = replace(launch, rejected={launch_of(former).options.seed: former.outcome.changed})  # (nobody was here)
    job = replace(make_job(launch, options), outputs=preparing.find_outputs(launch, hosts, destination))
    if given["copy"]:
        preparing.mention_other_outputs(job, hosts)
    if given["install"]:
        hosts = install_where_missing(
            hosts,
            given["ssh"] or "ssh",
            needs_gpu=launch.exchange_gpu is not None,
            copies=given["copy"],
            requirements=list_requirements(launch),
            say=say,
        )
    planned = launcher.plan_run(job, hosts, given["ssh"] or "ssh", copies=given["copy"], say=say)
    planned = replace(planned, launcher_files=checksums_of_command(launch.command), installs=given["install"])
    if given["resume"]:
        preparing.prepare(planned, destination, copies=given["copy"])
    else:
        planned = _continue_or_begin(planned, destination, given)
    if former is not None and given["resume"]:
        send_backup(planned)
        RunFolder(former.name, None).save(former)  # (only now it is certain that a lost run has a successor)
    needed = (run.name for run in known_runs() if run.job.command == launch.command)
    mention_old_backups(but=(*needed, *planned.job.resumes))
    return _follow(planned, given, is_new=True)


def _find_former_run(launch: Launch, hosts: Sequence[Host], given: dict[str, Any]) -> tuple[Run | None, str]:
    """Returns the last run that this machine knows, and the name to look for in the bucket without one."""
    name = given["resume_from"] or ""
    former = on_hosts.find_former_run(launch, hosts, given["ssh"], resumes=given["resume"], name=name)
    if given["resume"] and (later := unfinished.find_later_start(former, launch)):
        return None, later
    if former is not None and given["resume"] and not name and on_hosts.is_unfinished(former):
        unfinished.check_resumed(former, launch)
    return former, name


def _continue_or_begin(run: Run, destination: Path | None, given: dict[str, Any]) -> Run:
    """Return the run, which continues an interrupted one if the hosts still have the same script."""
    former, launch = alone.find_interrupted(launch_of(run), run)
    job = make_job(launch if former is None else continuing(former.name, former.launch, launch), run.job.options)
    run = replace(run, job=replace(job, outputs=run.job.outputs))
    on_hosts.finish_others(run.hosts, given["ssh"], but=run.job.resumes)
    preparing.prepare(run, destination, copies=given["copy"])
    if former is not None:
        send_backup(run)
        if not alone.claim(run):
            raise UsageError(f"another job has just chosen to continue {former.display_name}; repeat the command")
        alone.close(former)
    return run


def _resume_on_hosts(former: Run | None, launch: Launch, name: str) -> Launch:
    if former is None and launch.bucket:
        launch = resuming_from_bucket(launch, name)
        alone.check_not_running(launch.resumes[0], launch)
        return launch
    if former is None or not on_hosts.can_resume(former):
        unfinished.check_none_left(launch)
        raise UsageError(
            "--resume: this machine knows no such unfinished run on these hosts, and has no backup of this command. "
            "Name the run with --resume-from or its bucket with --backup, or leave the option out"
        )
    launch = resuming(former, launch)
    if changed := changed_files(former.launcher_files):
        say(f"changed since that run began: {', '.join(changed)}")
    return launch


def _find_destination(launch: Launch, named: Path | None) -> Path | None:
    if not launch.output:
        if named is not None:
            raise UsageError("--fetch-to needs --output, the folder that the command writes on the hosts")
        return None
    destination = named or Path(os.path.abspath(folder_of(launch, 0)))
    check_place(destination, "name another folder for this machine with --fetch-to DIR")
    return destination


def _return_to(run: Run, launch: Launch, given: dict[str, Any]) -> int:
    check_options(run, launch)
    if not given["resume"]:
        check_unchanged(run, launch.command)
    elif launch.command != run.job.command or changed_files(run.files | run.launcher_files):
        name = run.display_name
        raise UsageError(f"the hosts of {name} have another script or command; first run: stretto stop {name}")
    say(f"{run.display_name} has not ended, so this command returns to it. To start anew, stop it first")
    return _follow(run, given, is_new=False)


def _describe_risk(run: Run, *, is_attached: bool) -> str:
    plan = describe_plan(launch_of(run), is_attached=is_attached)
    tie = launcher.describe_tie(run, is_attached=is_attached)
    return plan if tie is None else f"{plan}; {tie}"


def _follow(run: Run, given: dict[str, Any], *, is_new: bool) -> int:
    if given["detach"]:
        launcher.start_detached(run, given["ssh"], is_new=is_new)
        say(f"{run.display_name} is running; see stretto status, logs, attach and stop")
        say(_describe_risk(run, is_attached=False))
        collecting.mention_unfetched(run)
        return 0
    verb = "begins" if is_new and not run.job.resumes else "continues"
    say(f"{run.display_name} {verb} on {run.names(run.present)}. Ctrl-C stops it, but closing this terminal does not")
    display = _make_display(given)
    display.say(Detail(_describe_risk(run, is_attached=True)))
    code = _runs_on_hosts.follow(run, display, given["ssh"], is_new=is_new)
    on_hosts.finish(run, given["ssh"], given["fetch_to"], has_finished=not code)
    if (outcome := (RunFolder(run.name, None).load() or run).outcome) is not None and outcome.changed:
        raise OtherTraining(launch_of(run), outcome.changed, code)
    return code
