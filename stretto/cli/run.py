"""``stretto run SCRIPT``: runs a training script in several agents.

The agents run on this machine, on the machines of a cluster file, on hosts reached over ssh, or on a Ray cluster. With
``--web`` this command serves a live page of the run; in a cluster the first machine does, and the others send it their
events.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Any

import click

from stretto import monitoring
from stretto.cli import _ddp_scripts, _event_logs, _options, _output, _progress_line, _runs_on_hosts, _tracking
from stretto.cli._runs_on_hosts import say
from stretto.errors import UsageError
from stretto.launch import ray
from stretto.launch.cluster_file import Cluster, Machine, read_cluster
from stretto.launch.display import Display, has_terminal
from stretto.launch.gpus import GPU, count_here, with_counts
from stretto.launch.hosts import launcher
from stretto.launch.hosts.run import Job, Run
from stretto.launch.local import line_handler, run_agents, run_host
from stretto.launch.process_poller import LineHandler

DEFAULT_AGENTS = 4


@contextmanager
def serve_page(
    port: int | None, environ: Mapping[str, str], cluster: Cluster | None = None, machine: Machine | None = None
) -> Iterator[None]:
    """Serves a live page of the run while the context is open; does nothing if ``port`` is None.

    In a cluster the first machine serves the page, and the others send their events to it. The token of the page is
    then derived from the secret of the cluster.

    Args:
        port: port of the page on the first machine.
        environ: environment variables of the agents; they name the event log.
        cluster: the cluster, if the run has more than one machine.
        machine: this machine in the cluster.

    Raises:
        UsageError: the port is in use, or the run writes no event log.
    """
    if port is None:
        yield
        return
    trace = environ.get("STRETTO_TRACE") or os.environ.get("STRETTO_TRACE")
    if not trace:
        raise UsageError("--web shows the event log of the run, which is off; set STRETTO_TRACE to a file")
    path = Path(trace)
    path.touch(0o600)
    own_log = path if "STRETTO_TRACE" in environ else None  # a file of the user may be shared by all machines
    source = monitoring.RunServer(monitoring.Run(path.stem), monitoring.Tail(path), keeps_in=own_log)
    if cluster is None:
        with monitoring.serve(source, port=port, token=_event_logs.page_token()) as address:
            say(f"watch this run at {address}")
            yield
        return
    token = _event_logs.page_token(cluster.read_secret())
    first = cluster.hosts[0]
    if machine is not None and machine.host == first:
        with monitoring.serve(source, "", port, token) as address:
            say(f"watch this run at {address.replace('127.0.0.1', first.address, 1)}")
            yield
        return
    with monitoring.forward_events(path, f"http://{first.address}:{port}/", token, say):
        yield


@click.command(context_settings={"allow_interspersed_args": False})
@click.option(
    "--agents",
    "-n",
    metavar="N|gpu",
    help="Number of agents (the world size). Use gpu for one agent per GPU. [default: 4, or from the cluster file]",
)
@_options.servers
@_options.link
@click.option(
    "--cluster",
    metavar="FILE",
    help="Cluster file that lists the machines. Run the same command on each; it starts the agents of that machine.",
)
@click.option("--host", metavar="NAME", help="This machine's name in the cluster file. [default: found by its address]")
@click.option(
    "--coordinator",
    metavar="ADDRESS",
    help="Coordinate the agents through ZooKeeper or etcd: zk://HOST:PORT/PATH or etcd://HOST:PORT/PATH "
    "(etcds:// with TLS).",
)
@click.option(
    "--hosts",
    metavar="A:2,B:gpu",
    help="Start agents on these hosts over ssh. The example starts two on A, and one per GPU on B. Write "
    "USER@HOST:PORT:AGENTS if sshd has another port.",
)
@click.option("--ssh", default="ssh", show_default=True, help="The ssh command for --hosts, with its options.")
@_options.host_setup
@_options.outer_addresses
@click.option(
    "--detach",
    is_flag=True,
    help="Run in the background once the hosts have started. See stretto status, logs and stop.",
)
@click.option(
    "--ports",
    metavar="PORT[-LAST]",
    help="Listen only on these TCP ports, so that you can open them in a firewall. One port is enough. [default: any]",
)
@click.option(
    "--on", metavar="ray[://HOST:PORT]", help="Start agents on a Ray cluster; --agents 4:16 means from 4 to 16 agents."
)
@click.option(
    "--gpus",
    type=click.FloatRange(0),
    metavar="N",
    help="GPUs per agent on Ray. [default: 1 with --agents gpu, else 0]",
)
@click.option(
    "--web",
    type=int,
    metavar="PORT",
    help="Serve a live dashboard on this port. With --cluster, the first machine serves it.",
)
@click.option(
    "--strategy", metavar="TEXT", help="Run SCRIPT as an unchanged DDP script, with this strategy between machines."
)
@click.option("--module", "-m", is_flag=True, help="SCRIPT is the name of a module, as for python -m.")
@_options.launch_options
@_options.json
@click.argument("script")
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def run(
    agents: str | None,
    servers: int,
    link: str,
    cluster: str | None,
    host: str | None,
    coordinator: str | None,
    hosts: str | None,
    ssh: str,
    python: tuple[str, ...],
    folder: tuple[str, ...],
    copy: bool,
    address: tuple[str, ...],
    detach: bool,
    on: str | None,
    gpus: float | None,
    web: int | None,
    strategy: str | None,
    module: bool,
    json: str | None,
    script: str,
    arguments: tuple[str, ...],
    **launch_options: Any,
) -> None:
    """Launch several agents that each run SCRIPT with its ARGUMENTS.

    Put Stretto's options before SCRIPT. The command exits with the agents' exit code.

    \b
    stretto run --agents 4 train.py --epochs 10            four agents on this machine
    stretto run --agents 4 -m project.train                the same for a module
    stretto run --hosts a:2,b:2 train.py                   two agents on each of two hosts
    stretto run --hosts a:2,b:2 --strategy diloco ddp.py   an unchanged DDP script
    stretto run --cluster cluster.toml train.py            on every machine in the file

    With --hosts, the run continues if you close the terminal. See stretto status, logs, attach, add, remove
    and stop.
    """
    _output.check_json(json)
    _options.check_link(link)
    _options.check_servers(servers, link)
    if hosts is None:
        _refuse_options(
            {"--python": python, "--folder": folder, "--copy": copy, "--detach": detach, "--address": address},
            "needs --hosts",
        )
    if not module and not folder and not Path(script).is_file():
        raise UsageError(
            f"there is no script {script}; put Stretto's options before the script, and the script's options after it"
        )
    on_line = _output.printer(_output.console(json)) if json == "-" else None
    command = [sys.executable, *["-m"] * module, script, *arguments]
    started, name = time.monotonic(), script.rpartition(".")[2] if module else Path(script).stem
    places = {"--cluster": cluster, "--hosts": hosts, "--on": on}
    if sum(value is not None for value in places.values()) > 1:
        raise UsageError(f"{', '.join(places)}: each says where the agents run; give only one of them")
    least, most = _count_agents(agents if hosts is None and cluster is None else None, on, gpus)
    _ddp_scripts.check(
        script,
        module,
        strategy,
        cluster=cluster,
        on=on,
        address=address,
        servers=servers,
        coordinator=coordinator,
        **launch_options,
    )
    if hosts is not None:
        _refuse_options({"--servers": servers, "--coordinator": coordinator}, "does not work with --hosts")
        _refuse_options({"--web": detach and web is not None}, "ends with this command, unlike stretto watch --web")
        _refuse_options({"--agents": agents}, "does not work with --hosts, which says how many agents each host has")
        found = launcher.parse_hosts(with_counts(hosts, python, folder, ssh), python, folder, address, say=say)
        size = sum(one.agents for one in found)
        options = _tracking.for_hosts(_options.to_launch_options(size, here=False, **launch_options), detaches=detach)
        job = Job(script=script, arguments=arguments, is_module=module, link=link, options=options)
        planned = launcher.plan_run(*_ddp_scripts.on_hosts(job, found, strategy), ssh, copies=copy, say=say)
        code = _run_on_hosts(planned, line_handler(on_line), web, detaches=detach)
    elif strategy is not None:
        size, environ = least, _event_logs.begin(name) | {"STRETTO_LINK": link}
        with serve_page(web, environ):
            code = _ddp_scripts.run_here(command[1:], size, strategy, launch_options["restarts"], environ)
    elif on is not None:
        others = {"--servers": servers, "--coordinator": coordinator, "--web": web is not None}
        _refuse_options(others | {f"--{n}": launch_options[n] for n in ("ports", "track")}, "does not work with --on")
        size, code = most, _run_on_ray(command, on, least, most, gpus or int(agents == GPU), link, launch_options)
    elif cluster is None:
        if host is not None:
            raise UsageError("--host names a machine of a cluster file; give --cluster FILE too")
        size = least
        environ = _event_logs.begin(name) | {"STRETTO_SUMMARY": "1"}
        with serve_page(web, environ), _show_progress(environ, on_line, is_piped=size + servers > 1) as show:
            code = run_agents(
                command,
                size,
                servers=servers,
                store=coordinator,
                link=link,
                options=_tracking.with_start_time(_options.to_launch_options(size, **launch_options)),
                environ=environ,
                on_line=on_line,
                show=show,
            )
        _check_joined(script, size, code, environ)
    else:
        machines = _read_cluster(cluster, agents, servers, coordinator)
        size, servers = machines.size, len(machines.servers)
        code = _run_in_cluster(command, name, machines, host, link, web, on_line, launch_options)
    seconds = time.monotonic() - started
    _output.write_json(
        json, {"script": script, "agents": size, "servers": servers, "exit_code": code, "seconds": seconds}
    )
    sys.exit(code)


def _run_in_cluster(
    command: Sequence[str],
    name: str,
    machines: Cluster,
    host: str | None,
    link: str,
    web: int | None,
    on_line: Callable[[str], None] | None,
    launch_options: dict[str, Any],
) -> int:
    """Runs the agents that a cluster file gives to this machine; returns the exit code."""
    _options.check_servers(len(machines.servers), link)
    machine = machines.machine(host) if host else machines.this_machine()
    environ = _event_logs.begin(name) | {"STRETTO_SUMMARY": "1"}
    if machine.host is not None:
        _event_logs.name_host(environ, machine.host.name, machines.ranks_of(machine.host.name))
    options = _options.to_launch_options(machines.size, **launch_options)
    is_piped = machines.size + len(machines.servers) > 1
    with serve_page(web, environ, machines, machine), _show_progress(environ, on_line, is_piped=is_piped) as show:
        return run_host(
            command, machines, machine, link=link, options=options, environ=environ, on_line=on_line, show=show
        )


def _count_agents(agents: str | None, on: str | None, gpus: float | None) -> tuple[int, int]:
    """Returns the least and the greatest number of agents, on this machine or on Ray."""
    _refuse_options({"--gpus": gpus is not None and on is None}, "needs --on ray")
    if agents == GPU:
        _refuse_options({"--gpus": gpus not in (None, 1)}, f"contradicts --agents {GPU}, which gives each agent one")
        agents = str(count_here() if on is None else ray.count_gpus(_ray_address(on)))
    return _options.parse_agent_range(agents or str(DEFAULT_AGENTS), allow_range=on is not None)


def _show_progress(
    environ: Mapping[str, str], on_line: Callable[[str], None] | None, *, is_piped: bool
) -> AbstractContextManager[LineHandler]:
    """Returns the context of the progress line. An agent that is not piped has the terminal for itself."""
    trace, path = environ.get("STRETTO_TRACE") or os.environ.get("STRETTO_TRACE"), None
    if trace and is_piped and has_terminal():
        with suppress(OSError):  # (the agents say why)
            Path(trace).touch(0o600)
            path = Path(trace) if Path(trace).is_file() else None
    return _progress_line.progress_line(path, Display(line_handler(on_line)), from_end=True)


def _read_cluster(path: str, agents: str | None, servers: int, coordinator: str | None) -> Cluster:
    """Reads a cluster file, and refuses the options that it replaces."""
    if coordinator is not None:
        raise UsageError(f"{path} already names the coordinator; leave --coordinator out")
    if agents is not None:
        raise UsageError(f"{path} says how many agents each machine has; leave --agents out")
    if servers:
        raise UsageError(f"{path} lists the servers in its [server] table; leave --servers out")
    return read_cluster(Path(path))


def _check_joined(script: str, size: int, code: int, environ: Mapping[str, str]) -> None:
    """Warns if the processes have trained without each other."""
    if code == 0 and size > 1 and _event_logs.has_no_agent(environ):
        say(
            f"{script} has not called stretto.join(), so each of {size} processes ran all of it by itself; to train "
            "one model together, call it, or use a class of stretto.integrations. For a script that runs under "
            "torchrun, add --strategy allreduce"
        )


def _run_on_hosts(planned: Run, show: LineHandler, web: int | None, *, detaches: bool) -> int:
    """Starts a run on its hosts, and follows it unless it ``detaches``; returns the exit code."""
    if (tie := launcher.describe_tie(planned, is_attached=not detaches)) is not None:
        say(tie)
    if detaches:
        launcher.start_detached(planned, is_new=True)
        say(f"{planned.name} is running; see stretto status, logs, attach and stop")
        return 0

    @contextmanager
    def serve(events: Path) -> Iterator[None]:
        source = monitoring.RunServer(monitoring.Run(planned.name), monitoring.Tail(events))
        with monitoring.serve(source, port=web or 0, token=_event_logs.page_token()) as address:
            say(f"watch this run at {address}")
            yield

    say(f"{planned.name} is starting. Ctrl-C stops it; closing this terminal does not")
    return _runs_on_hosts.follow(planned, Display(show), is_new=True, serve=None if web is None else serve)


def _refuse_options(options: Mapping[str, object], problem: str) -> None:
    """Raises UsageError if one of these options is given."""
    for name, value in options.items():
        if value:
            raise UsageError(f"{name} {problem}; leave it out")


def _ray_address(on: str) -> str:
    name, _, address = on.partition("://")
    if name != "ray":
        raise UsageError(f"--on {on}: only ray is supported; leave --on out to start the agents on this machine")
    return address or "auto"


def _run_on_ray(
    command: Sequence[str],
    on: str,
    least: int,
    most: int,
    gpus: float,
    link: str,
    launch_options: dict[str, Any],
) -> int:
    """Runs the agents on a Ray cluster; returns the exit code."""
    address = _ray_address(on)
    if any(value is not None for value in launch_options.values()):
        raise UsageError(
            "--on ray: Ray restarts the agents itself; leave --restarts, --min-agents and --checkpoint out, and call "
            "agent.checkpoint() in the script"
        )
    return ray.run_on_ray(command, least, most, link=link, address=address, gpus=gpus)
