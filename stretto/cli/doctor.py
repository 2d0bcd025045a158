"""``stretto doctor``: checks whether this machine, and its connections to the others, are ready for a run."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any

import click
from rich.console import Console
from rich.text import Text

from stretto.cli import _ddp_scripts, _options, _output
from stretto.cli._runs_on_hosts import say
from stretto.errors import StrettoError, UsageError
from stretto.launch.gpus import with_counts
from stretto.launch.hosts import launcher
from stretto.launch.hosts.run import Job
from stretto.launch.local import LaunchOptions
from stretto.monitoring.doctor import (
    PORT,
    Finding,
    NetworkCheck,
    inspect_machine,
    machine_findings,
    network_findings,
    try_two_agents,
)
from stretto.transport import addresses

_MARKS = {"ok": ("ok  ", "green"), "note": ("note", "yellow"), "bad": ("BAD ", "red")}


@click.command()
@click.argument("hosts", nargs=-1)
@click.option(
    "--port", default=PORT, show_default=True, help="Port for the network check; use the same on all machines."
)
@click.option("--wait", default=60.0, show_default=True, metavar="SECONDS", help="How long to wait for the others.")
@click.option("--no-trial", is_flag=True, help="Skip the test run with two small agents.")
@click.option("--hosts", "over_ssh", metavar="A,B,C", help="Check these hosts over ssh, as stretto run --hosts does.")
@click.option("--ssh", default="ssh", show_default=True, help="The ssh command for --hosts, with its options.")
@click.option("--python", multiple=True, metavar="[HOST=]PATH", help="With --hosts: as for stretto run.")
@click.option("--ports", metavar="PORT[-LAST]", help="With --hosts: as for stretto run.")
@click.option("--link", default="auto", metavar="NAME", help="With --hosts: as for stretto run.")
@click.option("--strategy", metavar="TEXT", help="With --hosts: as for stretto run with a DDP script.")
@_options.outer_addresses
@_options.json
def doctor(
    hosts: tuple[str, ...], port: int, wait: float, no_trial: bool, json: str | None, over_ssh: str | None, **setup: Any
) -> None:
    """Check this machine. With HOSTS (the addresses of all machines), also check the network between them.

    Run the same command on every machine, with the same STRETTO_SECRET or STRETTO_SECRET_FILE. Each finding is one
    line that says what to do.

    With --hosts, run the command once, with the options of your run. It tries the ports and tunnels that the run will
    use.
    """
    _output.check_json(json)
    console = _output.console(json)
    if over_ssh is not None and not hosts:
        _check_over_ssh(console, json, over_ssh, **setup)
        return
    if over_ssh is not None or any(setup[name] for name in ("python", "ports", "address", "strategy")):
        raise UsageError("the options of a run need --hosts, which replaces the addresses of the machines")
    own = [host for host in hosts if addresses.is_this_machine(host)]
    others = [host for host in hosts if host not in own]
    if hosts and not own:
        known = ", ".join(addresses.reachable_addresses())
        raise UsageError(
            f"none of {', '.join(hosts)} is an address of this machine ({known}); add one of its own, "
            "or use --hosts for machines behind NAT"
        )
    machine = inspect_machine(addresses.join(others[0], port) if others else None, os.environ)
    results = list(machine_findings(machine, alone=not others))
    _print(console, results)
    if others and not machine.secret:  # (otherwise a finding has said why it has none)
        with NetworkCheck(machine, others, port, os.environ) as check:
            answers = check.check_peers(wait, console.print)
        network_results = list(network_findings(machine, own[0], answers, port))
        _print(console, network_results)
        results += network_results
    if not no_trial:  # (last, so that it does not disturb the measurements)
        results.append(try_two_agents("tcp" if others else "auto", os.environ))
        _print(console, results[-1:])
    _output.write_json(json, {"facts": machine, "findings": results})
    bad = sum(finding.level == "bad" for finding in results)
    if bad:
        raise StrettoError(f"found {bad} problem{'s' * (bad > 1)}; see the lines marked BAD")


def _check_over_ssh(
    console: Console,
    json: str | None,
    hosts: str,
    *,
    ssh: str,
    python: Sequence[str],
    ports: str | None,
    address: Sequence[str],
    link: str,
    strategy: str | None,
) -> None:
    _options.check_link(link)
    if strategy is not None:
        _ddp_scripts.check("", False, strategy, restarts=None, ports=ports, address=address)
    found = launcher.parse_hosts(with_counts(hosts, python, ["~"], ssh), python, ["~"], address, say=say)
    job = Job(script="", command=("sh",), link=link, options=LaunchOptions(ports=ports))
    notes, routes = launcher.check_routes(*_ddp_scripts.on_hosts(job, found, strategy), ssh)
    results = [*(Finding("ok", route) for route in routes), *(Finding("note", note) for note in notes)]
    _print(console, results)
    _output.write_json(json, {"findings": results})


def _print(console: Console, results: Sequence[Finding]) -> None:
    for finding in results:
        mark, colour = _MARKS[finding.level]
        todo = f": {finding.todo}" if finding.todo else ""
        console.print(Text(mark, colour), end=" ")
        console.print(f"{finding.what}{todo}")
