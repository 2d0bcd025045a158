"""The launcher of the machine processes of ``stretto join``: imitated ones here, and the others as the job of a run."""

from __future__ import annotations

import dataclasses
import os
import shlex
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from stretto.core.decoding import decode_json
from stretto.errors import ScriptFailed, UsageError
from stretto.hooks.files.versions import remove_hidden_folders
from stretto.hooks.shared.environment import describe_variables, find_changed
from stretto.joined.backup import buckets
from stretto.joined.launch import SHARED_PATHS_VARIABLE, Launch
from stretto.joined.saved.header import read_header
from stretto.launch.agent_process import Outcome
from stretto.launch.display import Display
from stretto.launch.hosts.run import Job, Run, display_name_of
from stretto.launch.hosts.script_files import changed_files
from stretto.launch.local import LaunchOptions, agent_environment
from stretto.launch.output import print_line
from stretto.launch.supervisor import Supervisor
from stretto.membership.coordinator_process import CoordinatorOptions
from stretto.membership.standing import expect_waiting
from stretto.transport.secret import new_secret

MACHINE_MODULE: Final = "stretto.joined.machine"
_OPTION_NAMES: Final = {"trusts_data": "trust_data", "last_step": "steps", "divides_schedule": "divide_schedule"}
STOP_NOTICE: Final = "stopping; the command gets the signal, and only what it saves is kept (stop again to kill it)"
SAVE_NOTICE: Final = "saving and stopping (Ctrl-C would now kill the script at once)"


def encode(launch: Launch) -> str:
    """Return the argument of the machine process."""
    return msgspec.json.encode(launch).decode()


def run_imitated(
    launch: Launch, machines: int, options: LaunchOptions, environ: Mapping[str, str], display: Display
) -> int:
    """Run all machines here, and return the exit code."""
    secret = new_secret()
    with (
        display,
        Supervisor(
            display.show,
            piped=True,
            restarts=options.restarts,
            stop_notice=SAVE_NOTICE if launch.saved_in else STOP_NOTICE,
            runs_commands=True,
            set_aside=display.show_kind,
        ) as run,
        ExitStack() as cleanup,
    ):
        request = CoordinatorOptions(
            num_agents=machines,
            secret=secret,
            host="127.0.0.1",
            port=0,
            min_agents=options.min_agents,
            folder=str(run.folder),
        )
        expect_waiting(run.folder)
        address = run.start_coordinator(request)
        common = agent_environment(environ, address, machines, 0, secret, "tcp", None, run.folder, options)
        common["OMP_NUM_THREADS"] = launch.threads or "1"
        (notes := run.folder / ".stretto-paths").mkdir()  # (no hook takes this name for a file of the script)
        cleanup.callback(remove_hidden_folders, notes)
        common[SHARED_PATHS_VARIABLE] = str(notes)
        command = [sys.executable, "-P", "-m", MACHINE_MODULE, encode(launch)]
        for label in range(machines):
            run.start(label, command, common | {"STRETTO_RANK": str(label), "STRETTO_LOCAL_RANK": "0"})
        try:
            return run.wait(lambda: display.set_bar(run.unfinished_line))
        except ScriptFailed:
            codes = [agent.run.exit_code for agent in run.agents if agent.run.outcome is Outcome.FAILED]
            if not codes:
                raise
            return codes[0] or ScriptFailed.exit_code  # (the machine has said why)


def describe_stop(saved: Path | None, *, needs_resume: bool = True) -> str:
    """Return the last line of a run that a signal has stopped on this machine. ``saved`` is its saved state."""
    with suppress(OSError):
        if saved is not None:
            line = f"the run has stopped, and step {read_header(saved).total_steps:,} is saved on this machine"
            return f"{line}. To continue, repeat the command" + " with --resume" * needs_resume
    return "the run has stopped before it saved a step here"


def say(text: str) -> None:
    print_line(f"stretto: {text}", True)


def make_job(launch: Launch, options: LaunchOptions) -> Job:
    """Return what a host supervisor runs."""
    arguments = (encode(launch),)
    return Job(
        script=MACHINE_MODULE,
        is_module=True,
        arguments=arguments,
        command=launch.command,
        resumes=launch.resumes,
        has_bucket=bool(launch.bucket or launch.former_buckets),
        link="tcp",
        options=options,
    )


def launch_of(run: Run) -> Launch:
    return decode_json(run.job.arguments[0], Launch)


def is_same_training(one: Launch, other: Launch) -> bool:
    return one.command == other.command and not _find_differences(_with_fastest_of(other, one), other)


def _with_fastest_of(launch: Launch, before: Launch) -> Launch:
    """A run that continues may add or drop ``--fastest``. One of an earlier release goes on as it has begun."""
    if before.options.fastest is None and not launch.options.fastest:
        return before
    return replace(before, options=dataclasses.replace(before.options, fastest=launch.options.fastest))


def _with_division_of(launch: Launch, before: Launch) -> Launch:
    """Shared steps and turns both keep the loop's count, so a run that continues may change to either."""
    if launch.options.divide not in ("steps", "turns") or before.options.divide in ("epochs", launch.options.divide):
        return before
    options = dataclasses.replace(before.options, divide=launch.options.divide, may_train_alone=False)
    return replace(before, options=options)


def changes_division(before: Launch, launch: Launch) -> bool:
    return _with_division_of(launch, _with_fastest_of(launch, before)).options != before.options


def _find_differences(one: Launch, other: Launch) -> list[str]:
    """Return the options of ``one`` that ``other`` lacks. A run keeps its division, unless ``other`` asks for one."""
    ignored = ("seed", "may_train_alone", *["divide"] * (other.options.divide == "auto"))
    ignored += ("fastest",) * (bool(one.options.fastest) == bool(other.options.fastest))
    own, given = (dataclasses.asdict(launch.options) | {"output": launch.output} for launch in (one, other))
    found = [_spell(name, value) for name, value in own.items() if name not in ignored and value != given[name]]
    if one.machines != other.machines:
        found.append(f"its {one.machines} machines (with --min-machines, fewer may begin)")
    return found


def _spell(field: str, value: object) -> str:
    option = f"--{_OPTION_NAMES.get(field, field).replace('_', '-')}"
    if not value:
        return f"no {option}"
    return option if value is True else f"{option} {shlex.quote(str(value))}"


def check_options(run: Run, launch: Launch) -> None:
    """Refuse to continue a run with other options than its own."""
    _check_options(run.display_name, launch_of(run), launch)
    if launch.backup not in ("", launch_of(run).backup):
        raise UsageError(
            f"{run.display_name} began with another --backup. To change it, run stretto stop, and add --resume"
        )


def _check_options(name: str, before: Launch, launch: Launch) -> None:
    if differences := _find_differences(before, launch):
        raise UsageError(
            f"{name} continues only with {' and '.join(differences)}. To start anew, leave --resume out. If it is "
            f"still running, first run: stretto stop {name}"
        )


def check_unchanged(run: Run, command: tuple[str, ...]) -> None:
    """Refuse to return to an interrupted run with another script, unasked."""
    if changed := changed_files(run.files | run.launcher_files) + ["the command"] * (command != run.job.command):
        raise UsageError(
            f"{run.display_name} was interrupted, and this has changed since it began: {', '.join(changed)}. Add "
            f"--resume to continue it anyway. To start anew, first run: stretto stop {run.display_name}"
        )


def check_unambiguous(unfinished: Sequence[Run], command: tuple[str, ...]) -> None:
    """Refuse to resume the newest of these runs, which is the first, with the command of another one."""
    same = next((run for run in unfinished if run.job.command == command), None)
    if same is not None and same.name != unfinished[0].name:
        raise UsageError(
            f"--resume: the last run is {unfinished[0].display_name}, but this is the command of "
            f"{same.display_name}; name one of them with --resume-from"
        )


def find_changed_variables(before: Launch) -> set[str]:
    """Return those in which this job differs from a run's first one, whether or not the script reads them."""
    return find_changed(before.variables, describe_variables(os.environ, before.options.seed))


def check_own_variables(unfinished: Mapping[str, Launch]) -> None:
    """Refuse to resume the first of these runs of a sweep with the variables of another one."""
    changed = {name: find_changed_variables(launch) for name, launch in unfinished.items()}
    last = next(iter(changed), "")
    for name in (name for name in changed if changed[name] < changed[last]):
        raise UsageError(
            f"--resume: the last run is {last}, but this job has the {min(changed[last] - changed[name])} of {name}; "
            "name one of them with --resume-from"
        )


def mention_other_command(run: Run, command: tuple[str, ...]) -> None:
    if command != run.job.command:
        say(f"{run.display_name} had another command. This one gets its weights and its place in the data")


def resuming(run: Run, launch: Launch) -> Launch:
    """Return the launch of a new run that begins with the saved state of one that has ended."""
    resumed = continuing(run.name, launch_of(run), launch)
    mention_other_command(run, launch.command)
    return resumed


def resuming_from_bucket(launch: Launch, part: str) -> Launch:
    """Return the launch that continues a run unknown to this machine. ``part`` is part of its name, or empty."""
    return continuing(*buckets.find_run(launch, part), launch)


def continuing(name: str, before: Launch, launch: Launch) -> Launch:
    """Return the launch that continues the run of this name, which had the launch ``before``."""
    before = _with_division_of(launch, _with_fastest_of(launch, before))
    may_share_steps = before.options.divide != "epochs"  # (then any number of machines can continue)
    wanted = replace(launch, machines=before.machines) if may_share_steps else launch
    _check_options(display_name_of(name, before.resumes), before, wanted)
    return replace(
        launch,
        options=before.options,
        variables=describe_variables(os.environ, before.options.seed) if launch.accepts_changes else before.variables,
        resumes=(name, *before.resumes),
        backup=launch.backup or before.bucket,
        former_buckets=tuple(sorted({before.bucket, *before.former_buckets} - {""})),
    )
