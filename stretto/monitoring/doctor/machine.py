"""Describes this machine, and yields findings about it."""

from __future__ import annotations

import platform
import resource
import shutil
from collections.abc import Iterator, Mapping
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Final, Literal

import psutil
import torch
from msgspec import Struct

from stretto.core.devices import device_name
from stretto.core.linux import usable_cores
from stretto.errors import StrettoError
from stretto.transport import addresses
from stretto.transport.secret import HOW_TO_CREATE, check_secret, read_secret

_MIN_FILES: Final = 1024
"""Open files that a run with some dozens of agents needs at most."""
_MIN_MEMORY: Final = 1 << 30
_MIN_SHARED_MEMORY: Final = 256 << 20
_IPV4: Final = Path("/proc/sys/net/ipv4")


class Finding(Struct, frozen=True):
    """One line of the diagnosis.

    Attributes:
        level: ``ok``; ``note`` if something could be better; ``bad``.
        what: the finding.
        todo: what to do about it.
    """

    level: Literal["ok", "note", "bad"]
    what: str
    todo: str = ""


class MachineInfo(Struct, frozen=True, kw_only=True):
    """Description of a machine. Sizes are in bytes.

    Attributes:
        interfaces: IP addresses and MTU, by name.
        files: how many files a process may open.
        shared: free space in /dev/shm.
        congestion: congestion controls that TCP may use.
        secret: why the machine has no valid secret; "" if it has one.
        gpus: the device and the name of each GPU that PyTorch sees.
    """

    address: str
    versions: dict[str, str]
    interfaces: dict[str, tuple[list[str], int]]
    cores: int
    threads: int
    files: int
    memory: int
    shared: int
    disk: int
    congestion: list[str]
    secret: str
    gpus: tuple[str, ...] = ()


def inspect_machine(peer: str | None, environ: Mapping[str, str]) -> MachineInfo:
    """Return the description of this machine.

    Args:
        peer: another machine, ``host:port``. It determines which of our addresses is used.
    """
    interfaces = psutil.net_if_stats()
    shm = Path("/dev/shm")
    return MachineInfo(
        address=addresses.reachable_addresses(peer, environ.get("STRETTO_INTERFACE"))[0],
        versions=_versions(),
        interfaces={
            name: (list(ips), interfaces[name].mtu)
            for name, ips in addresses.interfaces().items()
            if name in interfaces
        },
        cores=usable_cores(),
        threads=torch.get_num_threads(),
        files=resource.getrlimit(resource.RLIMIT_NOFILE)[0],
        memory=psutil.virtual_memory().available,
        shared=shutil.disk_usage(shm).free if shm.is_dir() else 0,
        disk=shutil.disk_usage("/tmp").free,
        congestion=_read(_IPV4 / "tcp_allowed_congestion_control").split(),
        secret=_check_secret(environ),
        gpus=_gpus(),
    )


def machine_findings(info: MachineInfo, *, alone: bool) -> Iterator[Finding]:
    """Yield findings that need no other machine. ``alone``: there is none."""
    yield from _check_address(info, alone=alone)
    named = ", ".join(f"{name} {which}" for name, which in info.versions.items())
    yield Finding("ok", named)
    if info.files < _MIN_FILES:
        yield Finding("bad", f"a process may open only {info.files} files", f"ulimit -n {4 * _MIN_FILES}")
    else:
        yield Finding("ok", f"a process may open {info.files:,} files")
    if info.threads > info.cores:
        remedy = f"export OMP_NUM_THREADS={info.cores}"  # (without the variable, PyTorch ignores a container's quota)
        yield Finding("bad", f"torch uses {info.threads} threads on {info.cores} cores", remedy)
    else:
        yield Finding("ok", f"{info.cores} cores; torch uses {info.threads} threads, which the agents here share")
    if info.gpus:
        yield Finding("ok", f"GPUs: {', '.join(info.gpus)}; --agents gpu starts an agent for each")
    else:
        yield Finding("ok", "torch sees no GPU, so agents train on the CPU")
    yield from _check_memory(info)
    if "bbr" not in info.congestion and not alone:
        yield Finding(
            "note",
            "TCP may not use the congestion control bbr, which is many times faster when packets are lost",
            f"modprobe tcp_bbr; sysctl net.ipv4.tcp_allowed_congestion_control='{' '.join(info.congestion)} bbr'",
        )
    if info.secret and not alone:
        remedy = f"give every machine the same STRETTO_SECRET or STRETTO_SECRET_FILE; {HOW_TO_CREATE}"
        yield Finding("bad", f"the network is not checked, since {info.secret}", remedy)


def _check_address(info: MachineInfo, *, alone: bool) -> Iterator[Finding]:
    name = next((name for name, (ips, _) in info.interfaces.items() if info.address in ips), "?")
    mtu = info.interfaces[name][1] if name in info.interfaces else 0
    if addresses.is_loopback(info.address) and not alone:
        yield Finding(
            "bad",
            f"this machine announces the address {info.address} ({name}), where others cannot reach it",
            "set STRETTO_INTERFACE to the interface that leads to them, one of: " + _external_interfaces(info),
        )
        return
    why = "the only one" if alone else "it leads to the others"
    yield Finding("ok", f"address {info.address} ({name}, MTU {mtu:,}): {why}")
    if not alone and 0 < mtu < 1400:
        yield Finding("note", f"{name} sends packets of only {mtu} bytes", "is it a tunnel? Small packets cost more")


def _external_interfaces(info: MachineInfo) -> str:
    out = [name for name, (ips, _) in info.interfaces.items() if any(not addresses.is_loopback(ip) for ip in ips)]
    return ", ".join(out) or "none is up"


def _check_memory(info: MachineInfo) -> Iterator[Finding]:
    if info.memory < _MIN_MEMORY:
        yield Finding(
            "bad", f"only {info.memory / 1e9:.1f} GB of memory are free", "end other programs on this machine"
        )
    else:
        yield Finding("ok", f"{info.memory / 1e9:.0f} GB of memory are free, {info.disk / 1e9:.0f} GB of /tmp")
    if info.shared < _MIN_SHARED_MEMORY:
        yield Finding(
            "bad",
            f"only {info.shared / 1e6:.0f} MB of /dev/shm are free",
            "docker run --shm-size=8g, or delete files there",
        )


def _gpus() -> tuple[str, ...]:
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    if accelerator is None:
        return ()
    devices = (torch.device(accelerator.type, index) for index in range(torch.accelerator.device_count()))
    return tuple(f"{device} ({device_name(device)})" for device in devices)


def _versions() -> dict[str, str]:
    try:
        stretto_version = version("stretto")
    except PackageNotFoundError:
        stretto_version = "from its sources"
    return {"stretto": stretto_version, "torch": str(torch.__version__), "python": platform.python_version()}


def _check_secret(environ: Mapping[str, str]) -> str:
    """Return why this machine has no valid secret, or "" if it has one."""
    try:
        if environ.get("STRETTO_SECRET"):
            check_secret(environ["STRETTO_SECRET"], "STRETTO_SECRET")
        elif environ.get("STRETTO_SECRET_FILE"):
            read_secret(Path(environ["STRETTO_SECRET_FILE"]))
        else:
            return "this machine has no secret"
    except StrettoError as e:
        return str(e)
    return ""


def _read(path: Path) -> str:
    return path.read_text(encoding="ascii").strip() if path.exists() else "unknown"
