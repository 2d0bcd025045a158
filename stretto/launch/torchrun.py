"""Starts the ranks of a script for ``DistributedDataParallel`` by PyTorch's own launcher, with a strategy."""

from __future__ import annotations

import argparse
import hashlib
import os
import re
import socket
import sys
from collections.abc import Mapping, Sequence
from typing import Final

from stretto.core.logging import logger
from stretto.errors import ScriptFailed, UsageError
from stretto.transport import addresses

STRATEGY: Final = "STRETTO_STRATEGY"
NPROC_PER_AGENT: Final = "STRETTO_NPROC_PER_AGENT"
SLICES: Final = "STRETTO_SLICES"
_PORTS: Final = range(15000, 29000)
"""As for coordinators: below the ports of torchrun and those that Linux uses for outgoing connections."""


def add_own_options(parser: argparse.ArgumentParser) -> list[argparse.Action]:
    """Add the options that torchrun does not have, and return them."""
    own = parser.add_argument_group("Stretto's options")
    return [
        own.add_argument("--strategy", metavar="TEXT", help="How the machines synchronize. [default: allreduce]"),
        own.add_argument(
            "--nproc-per-agent",
            "--nproc_per_agent",
            type=int,
            metavar="N",
            help="Apply the strategy between groups of N ranks instead of between nodes, to try it on one node.",
        ),
        own.add_argument(
            "--slices",
            action="store_const",
            const=1,
            help="With local steps, let each rank of a machine exchange a slice of the model, on its own GPU and core.",
        ),
    ]


def parse_arguments(arguments: Sequence[str]) -> argparse.Namespace:
    """Parse the options of torchrun, and those that Stretto adds.

    Raises:
        UsageError: the script would not run in a Python that Stretto starts.
    """
    from torch.distributed.run import get_args_parser  # noqa: PLC0415  (the command line starts without torch)

    parser = get_args_parser()
    parser.prog, parser.description = (
        "stretto torchrun",
        "Run a DDP script unchanged, with a strategy between machines.",
    )
    add_own_options(parser)
    options: argparse.Namespace = parser.parse_args(arguments)
    if options.no_python:
        raise UsageError(
            "--no-python: Stretto has to start the Python script itself; name that script, or import "
            "DistributedDataParallel from stretto.integrations.ddp and use plain torchrun"
        )
    if options.nproc_per_agent is not None and options.nproc_per_agent < 1:
        raise UsageError(f"--nproc-per-agent {options.nproc_per_agent}: give 1 or more")
    if not options.module and not os.path.exists(options.training_script):
        raise UsageError(
            f"there is no script {options.training_script}; options go before the script, its own after it"
        )
    return options


def launch(options: argparse.Namespace, environ: Mapping[str, str]) -> int:
    """Run the ranks of this node until they have ended, and return the exit code.

    Args:
        environ: further variables for the ranks.

    Raises:
        ScriptFailed: a rank has failed, and no restart is left.
    """
    from torch.distributed.elastic.multiprocessing.api import SignalException  # noqa: PLC0415
    from torch.distributed.elastic.multiprocessing.errors import ChildFailedError  # noqa: PLC0415
    from torch.distributed.run import run  # noqa: PLC0415

    own = {STRATEGY: options.strategy, NPROC_PER_AGENT: options.nproc_per_agent, SLICES: options.slices}
    os.environ.update({**environ, **{name: str(value) for name, value in own.items() if value is not None}})
    os.environ.setdefault("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1")  # (after a restart it would have old addresses)
    script = [*["-m"] * options.module, options.training_script, *options.training_script_args]
    options.training_script_args = ["-u", "-P", "-m", "stretto.integrations.ddp", *script]
    options.training_script = os.environ.get("PYTHON_EXEC", sys.executable)
    options.no_python, options.module, options.run_path = True, False, False
    try:
        run(options)
    except SignalException as e:
        return 128 + int(e.sigval)
    except ChildFailedError as e:
        rank, failure = e.get_first_failure()
        how = f"was killed by {failure.signal_name()}" if failure.exitcode < 0 else f"exited with {failure.exitcode}"
        raise ScriptFailed(
            f"rank {rank} {how}, so the training is not complete; see the output above. If the cause may pass, "
            "--max-restarts starts all ranks again, from the script's own checkpoint"
        ) from None
    return 0


def host_arguments(ranks_of_hosts: Sequence[int], environ: Mapping[str, str]) -> list[str]:
    """Return the options of torchrun for a host of ``stretto run --hosts``, from the variables of its agent."""
    index, first = int(environ["STRETTO_RANK"]), environ["STRETTO_COORDINATOR"].split(",")[0]
    key = hashlib.sha256(f"torchrun {environ['STRETTO_SECRET']}".encode()).digest()
    return [
        f"--nnodes={len(ranks_of_hosts)}",
        f"--node-rank={index}",
        f"--nproc-per-node={ranks_of_hosts[index]}",
        f"--master-addr={addresses.split(first)[0]}",
        f"--master-port={_PORTS[int.from_bytes(key) % len(_PORTS)]}",
    ]


def choose_interface(options: argparse.Namespace, environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that let Gloo and NCCL use the interface through which this node reaches the first one.

    They would otherwise go by the name of the node, which leads to its loopback interface on Debian and Ubuntu. For the
    same reason, this gives a dynamic rendezvous the address of the node. The first node may call itself ``localhost``.
    """
    endpoint = options.rdzv_endpoint or options.master_addr
    first = re.sub(r"^\[|\]?(?::[0-9]+)?$", "", endpoint) if endpoint.count(":") < 2 or "]" in endpoint else endpoint
    if options.standalone or options.nnodes in ("1", "1:1"):
        return {}
    toward = socket.gethostname() if first in ("", "localhost", "127.0.0.1", "::1") else first
    ips = addresses.reachable_addresses(addresses.join(toward, 0))
    own = min(ips, key=addresses.is_loopback)
    names = {ip: name for name, of_name in addresses.interfaces().items() for ip in of_name}
    interface, others = names[own], {names[ip] for ip in ips if not addresses.is_loopback(ip)} - {names[own]}
    if own != ips[0] and others and "GLOO_SOCKET_IFNAME" not in environ:
        logger.info(
            f"{first} leads to the loopback interface here, so the ranks use {interface}. If the other nodes reach "
            f"this one through {' or '.join(sorted(others))}, give its IP address in place of {first}"
        )
    if options.rdzv_backend != "static":
        options.local_addr = options.local_addr or own
    chosen = {"GLOO_SOCKET_IFNAME": interface, "NCCL_SOCKET_IFNAME": f"={interface}"}  # (else a prefix for NCCL)
    return {name: environ.get(name, value) for name, value in chosen.items()}
