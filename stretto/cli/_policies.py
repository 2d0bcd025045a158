"""The part of ``stretto train`` for workloads whose agents act in environments."""

from __future__ import annotations

import os
import sys
import tempfile
from importlib.util import find_spec
from pathlib import Path
from typing import Final

import click
import msgspec
from click.core import ParameterSource
from rich.console import Console

from stretto.cli import INTERRUPTED, _event_logs, _options, _strategy_costs
from stretto.core.decoding import decode_json
from stretto.errors import ScriptFailed, UsageError
from stretto.launch.local import LaunchOptions, run_agents
from stretto.workloads.film import check_place
from stretto.workloads.policy_job import PolicyJob, PolicyResult

_PROGRAM: Final = "stretto.workloads.policy_job"
"""The module that runs one agent."""
_OTHER_OPTIONS: Final = ("servers", "model", "replay", "epochs", "seconds", "target", "batch_size", "data")
"""Options of ``stretto train`` for workloads with training data."""


def check_options(workload: str) -> None:
    """Check that this workload can be trained here, with the options that were given.

    Raises:
        UsageError: it cannot.
    """
    context = click.get_current_context()
    for name in _OTHER_OPTIONS:
        if context.get_parameter_source(name) == ParameterSource.COMMANDLINE:
            raise UsageError(f"--{name.replace('_', '-')} is for workloads with training data, and {workload} has none")
    if find_spec("stable_baselines3") is None or find_spec("mpe2") is None:
        raise UsageError(f"{workload} needs optional packages: pip install stable-baselines3 mpe2 pillow")


def train_policy(
    console: Console,
    workload: str,
    agents: int,
    options: LaunchOptions,
    *,
    strategy: str,
    link: str,
    seed: int,
    film: str = "",
) -> PolicyResult:
    """Train a policy with several agents, write a film of what was learned if asked to, and print a summary."""
    if film:
        check_place(film)
        film = str(Path(film).absolute())
    _options.check_agents(agents)
    _options.check_link(link)
    strategy = _options.canonical_strategy(strategy)
    console.print(f"{workload}: {agents} agents, {strategy}, link {link}")
    environ = _event_logs.begin(workload)
    model = str(_event_logs.new_model_path(workload, environ, _event_logs.POLICY))
    with tempfile.TemporaryDirectory(prefix="stretto-") as folder:
        job = PolicyJob(
            world=workload,
            strategy=strategy,
            link=link,
            seed=seed,
            threads=1,
            folder=folder,
            film=film,
            saved_model=model,
        )
        code = run_agents(
            [sys.executable, "-m", _PROGRAM, msgspec.json.encode(job).decode()],
            agents,
            link=link,
            options=options,
            environ={"PYGAME_HIDE_SUPPORT_PROMPT": "1"} | environ,
            on_line=lambda line: console.print(line.removeprefix("0| ")),
        )
        if code == INTERRUPTED:
            raise KeyboardInterrupt
        if code:
            sys.exit(code)
        path = Path(folder, "result.json")
        if not path.exists():
            raise ScriptFailed(f"all {agents} agents ended without a result; run again, and report a bug if it repeats")
        result = decode_json(path.read_bytes(), PolicyResult)
    equal = "equal" if len(set(result.digests)) == 1 else "different"
    steps = result.environment_steps - result.resumed_steps
    console.print(
        f"\nreturn {result.mean_return:.1f} over {result.episodes} episodes\n"
        f"{steps:,} environment steps in {result.seconds:.1f} s "
        f"({steps / result.seconds:,.0f} a second); {len(result.digests)} agents with {equal} weights"
    )
    if os.path.exists(model):
        console.print(f"the model is {model}; stable_baselines3.PPO.load() reads it")
    if film:
        console.print(f"film: {film}")
    console.print(f"\n{_strategy_costs.describe_policy_training(result, strategy)}")
    return result
