"""``stretto plan -- COMMAND``: forecasts what ``stretto join`` would gain for an unchanged training."""

from __future__ import annotations

import dataclasses
import os
import signal
import sys
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

import click
from msgspec.structs import replace

from stretto.cli import _networks, _options, _output
from stretto.cli._runs_on_hosts import say
from stretto.cli.join import _OPTIONS_OF_RUN, _check_command, _make_launch, join
from stretto.core.command_secrets import line_to_paste
from stretto.core.quantities import parse_link
from stretto.errors import UsageError
from stretto.joined.forecast import text
from stretto.joined.forecast.advice import Recommendation, recommend
from stretto.joined.forecast.assumed_run import AssumedLink
from stretto.joined.forecast.dry_run import profile_command
from stretto.joined.forecast.estimates import estimate
from stretto.joined.forecast.profile import ScriptProfile
from stretto.joined.launch import Launch
from stretto.launch.process_groups import adopt_orphans

_MACHINES: Final = (2, 4, 8)
_USUAL_LINKS: Final = ("100mbit,20ms", "1gbit,2ms", "10gbit,200us")
_HOSTS_HINT: Final = "Below, name your hosts. --copy sends them this folder, and --output FOLDER fetches the result."
_SHARED_OPTIONS: Final = [option for option in join.params if option.name in _OPTIONS_OF_RUN]


@click.command("plan", params=[*_SHARED_OPTIONS])
@click.option("--network", metavar="LINK", help="The rate and the one-way delay, such as 100mbit,20ms.")
@_options.json
@click.argument("command", nargs=-1)
def plan_join(command: tuple[str, ...], network: str | None, json: str | None, **given: Any) -> None:
    """Forecast what stretto join would gain for COMMAND."""
    _output.check_json(json)
    links = [*map(_read_link, _USUAL_LINKS if network is None else [network])]
    # Here --steps only tells the length. For stretto join, it also asks for divided epochs.
    length = given.pop("steps")
    launch = _make_launch(command, defaultdict(lambda: None, given))
    launch = replace(launch, options=dataclasses.replace(launch.options, last_step=length))
    if launch.options.strategy is not None and launch.options.gradient_bits is None:
        raise UsageError(f"--strategy {given['strategy']}: a forecast knows only the default and allreduce")
    if launch.options.data == "own":
        raise UsageError("--data own: a forecast cannot know what each machine would get; plan with all data instead")
    _check_command(command, runs_here=True)
    profile = _profile(replace(launch, threads=os.environ.get("OMP_NUM_THREADS")))
    rows = [estimate(profile, machines, link) for link in links for machines in _MACHINES]
    usual = links[len(links) // 2]
    shown = [row for row in rows if row.network == usual.name]
    advice = recommend(profile, shown, usual)
    line = _spell_command(advice, given, command)
    caveats = list(text.list_caveats(profile, shown))
    hints = [_HOSTS_HINT] if advice.machines else []
    lines = [text.describe_script(profile), "", *text.make_table(shown), "", *caveats, *hints, "", advice.text, line]
    _output.console(json).print("\n".join(lines))
    ending = {"advice": advice.text, "command": line if advice.machines else None}
    result = {"step": profile.step_seconds or None, "steps": profile.steps, "is_length_known": profile.steps_left > 0}
    slices = [{"fraction": fraction, "step": seconds} for fraction, seconds in profile.slices.seconds.items()]
    timed = {"slices": slices, "pause": profile.pause and profile.pause.seconds}
    _output.write_json(json, result | timed | {"forecasts": rows, "caveats": caveats} | ending)


def _read_link(name: str) -> AssumedLink:
    is_file = Path(name).is_file()
    quality = None if is_file else parse_link(**{"delay": _networks.File().delay} | _networks.link_of(name))
    if quality is None or quality.loss or not quality.rate:
        raise UsageError(f"--network {name}: for a command, give only a rate and a delay, such as 100mbit,20ms")
    return AssumedLink(name, quality.rate, quality.delay or 0.0)


def _profile(launch: Launch) -> ScriptProfile:
    say("the command runs for a few steps, and is then killed. Its own code may write files until then")
    with ExitStack() as restore:
        adopt_orphans(True)
        restore.callback(adopt_orphans, False)
        restore.callback(click.echo, err=True)  # (ends the line of a progress bar)
        for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
            if signal.getsignal(number) is not signal.SIG_IGN:
                restore.callback(signal.signal, number, signal.signal(number, lambda got, _: sys.exit(128 + got)))
        return profile_command(launch)


def _spell_command(advice: Recommendation, given: dict[str, Any], command: tuple[str, ...]) -> str:
    words = ["stretto", "join", "--hosts", advice.hosts]
    for option in _SHARED_OPTIONS:
        if (value := given.get(option.name or "")) and option.opts[0] not in advice.options:
            words += [option.opts[0]] if value is True else [option.opts[0], str(value)]
    return line_to_paste([*words, *advice.options, "--"] if advice.machines else [], command)
