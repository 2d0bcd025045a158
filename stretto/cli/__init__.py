"""The ``stretto`` command line.

Each command is defined in the module of the same name, which is imported only when the command is used. A command that
fails prints one line to standard error, ``stretto: ...``, and exits with the error's exit code. Ctrl-C exits with 130.
"""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Sequence

import click

from stretto.core.linux import require_linux
from stretto.errors import StrettoError, UnknownName
from stretto.launch.libraries import restart_with_own_libraries

INTERRUPTED = 130

_GROUPS = {
    "Train an unchanged script on several machines": {
        "join": "Run your unchanged training on several machines.",
        "plan": "Forecast what more machines, or each strategy, would gain.",
        "invite": "Print an invitation for stretto join.",
        "weights": "Write the trained weights of a run of stretto join.",
    },
    "Follow and control a run": {
        "watch": "Show the live state of a run.",
        "status": "Show the state of a run on several hosts.",
        "logs": "Print the output of a run on several hosts.",
        "report": "Write a report of a run, or export it to other tools.",
        "attach": "Reattach to a run on several hosts.",
        "add": "Add machines to a run on several hosts.",
        "remove": "Remove machines from a run on several hosts.",
        "stop": "Stop a run on several hosts.",
    },
    "Other ways to train": {
        "run": "Run your own training script with several agents.",
        "torchrun": "Run a DDP script unchanged, with a strategy between machines.",
        "server": "Run a parameter server.",
        "federate": "Run a federated learning server.",
    },
    "Built-in workloads": {
        "demo": "Train a small CNN with four agents, as a demonstration.",
        "train": "Train a built-in workload with several agents on this machine.",
        "predict": "Write the predictions of a trained model for a file.",
    },
    "Choose a strategy": {
        "strategies": "List the synchronization strategies.",
        "codecs": "List the gradient compression codecs.",
        "compare": "Train with several strategies and compare the results.",
    },
    "Check and measure": {
        "doctor": "Check this machine and its connections to the others.",
        "bench": "Run the benchmarks.",
        "simulate": "Test strategies in simulated runs with random faults.",
        "lab": "Emulate a network of hosts on this machine.",
    },
}
COMMANDS = {name: about for group in _GROUPS.values() for name, about in group.items()}
PORTABLE_COMMANDS = ("codecs", "invite", "predict", "strategies")
"""The commands that also work on macOS and Windows."""


class _Commands(click.Group):
    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command:
        if cmd_name not in COMMANDS:
            raise UnknownName("command", cmd_name, COMMANDS)
        if cmd_name not in PORTABLE_COMMANDS:
            require_linux(f"stretto {cmd_name}")
        command: click.Command = getattr(importlib.import_module(f"stretto.cli.{cmd_name}"), cmd_name)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, COMMANDS))
        for title, group in _GROUPS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), about) for name, about in group.items()])


@click.group(cls=_Commands, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110})
@click.version_option(package_name="stretto", prog_name="stretto")
def stretto() -> None:
    """Fault-tolerant data-parallel training for unchanged PyTorch scripts, on spot machines and slow networks.

    \b
    stretto join --hosts a,b,c -- python train.py

    An agent is one training process, or a group of processes that hold one model together.
    """


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs a command and exits."""
    if arguments is None:  # (else this process is that of the caller)
        restart_with_own_libraries()
    try:
        sys.exit(stretto.main(arguments, prog_name="stretto", standalone_mode=False) or 0)
    except StrettoError as error:
        _fail(str(error), error.exit_code)
    except click.ClickException as error:
        _fail(error.format_message(), error.exit_code)
    except KeyboardInterrupt, click.Abort:
        _fail("interrupted", INTERRUPTED)
    except BrokenPipeError:  # the reader has closed the pipe; redirect stdout so that the flush at exit cannot fail
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        sys.exit(1)


def _fail(message: str, exit_code: int) -> None:
    click.echo(f"stretto: {' '.join(message.split())}", err=True)
    sys.exit(exit_code)
