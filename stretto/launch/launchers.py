"""The table of launchers: by which environment variables each of them is recognized, and what they say.

Launchers can be nested: ``mpirun`` in a job of SLURM, or ``torchrun`` in a step of ``srun``. Then a process has the
variables of all of them. The innermost launcher has started it and knows its rank, so :data:`LAUNCHERS` lists the inner
ones first.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from typing import Final, Literal, NamedTuple

LauncherName = Literal["stretto", "torchrun", "mpirun", "slurm", "environment", "alone"]


class Launcher(NamedTuple):
    """One launcher, with the names of its environment variables.

    Attributes:
        name: for messages to the user.
        recognised_by: the launcher has started a process that has all of these.
        rank, size: the number of this process, and of all processes.
        local_rank, local_size: the same among the processes on this machine.
        first_host: the machine of process 0.
        run: these together are different for each run, and equal in all its processes.
    """

    name: LauncherName
    recognised_by: tuple[str, ...]
    rank: str
    size: str
    local_rank: str
    local_size: str
    first_host: str
    run: tuple[str, ...]


LAUNCHERS: Final = (
    Launcher(
        "torchrun",
        ("TORCHELASTIC_RUN_ID",),
        rank="RANK",
        size="WORLD_SIZE",
        local_rank="LOCAL_RANK",
        local_size="LOCAL_WORLD_SIZE",
        first_host="MASTER_ADDR",
        run=("TORCHELASTIC_RUN_ID", "MASTER_PORT"),
    ),
    Launcher(  # Open MPI. Its processes in a batch script of SLURM all have that script's SLURM_PROCID=0
        "mpirun",
        ("OMPI_COMM_WORLD_RANK",),
        rank="OMPI_COMM_WORLD_RANK",
        size="OMPI_COMM_WORLD_SIZE",
        local_rank="OMPI_COMM_WORLD_LOCAL_RANK",
        local_size="OMPI_COMM_WORLD_LOCAL_SIZE",
        first_host="MASTER_ADDR",
        run=("PMIX_NAMESPACE",),
    ),
    Launcher(  # MPICH, Intel MPI and MVAPICH, which share the launcher Hydra
        "mpirun",
        ("MPI_LOCALRANKID", "PMI_RANK"),
        rank="PMI_RANK",
        size="PMI_SIZE",
        local_rank="MPI_LOCALRANKID",
        local_size="MPI_LOCALNRANKS",
        first_host="MASTER_ADDR",
        run=("I_MPI_HYDRA_UUID",),
    ),
    Launcher(  # a step of srun. Batch scripts, and shells of salloc, have the variables of the job only
        "slurm",
        ("SLURM_STEP_NUM_TASKS", "SLURM_PROCID"),
        rank="SLURM_PROCID",
        size="SLURM_STEP_NUM_TASKS",
        local_rank="SLURM_LOCALID",
        local_size="SLURM_STEP_TASKS_PER_NODE",
        first_host="SLURM_STEP_NODELIST",
        run=("SLURM_JOB_ID", "SLURM_STEP_ID"),
    ),
    Launcher(  # other launchers with the interface PMI, such as PALS and Flux
        "mpirun",
        ("PMI_RANK",),
        rank="PMI_RANK",
        size="PMI_SIZE",
        local_rank="PMI_LOCAL_RANK",
        local_size="PMI_LOCAL_SIZE",
        first_host="MASTER_ADDR",
        run=("PALS_APID", "FLUX_JOB_ID"),
    ),
    Launcher(  # by hand, or from a manifest of Kubernetes
        "environment",
        ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"),
        rank="RANK",
        size="WORLD_SIZE",
        local_rank="LOCAL_RANK",
        local_size="LOCAL_WORLD_SIZE",
        first_host="MASTER_ADDR",
        run=(),
    ),
)


def find_launcher(environ: Mapping[str, str]) -> Launcher | None:
    """Return the launcher that has started the process with these variables; None if there is none."""
    return next((one for one in LAUNCHERS if all(environ.get(name) for name in one.recognised_by)), None)


def name_run(launcher: Launcher, environ: Mapping[str, str]) -> str:
    """Return a text that is different for each run, and equal in all its processes; empty if there is none."""
    values = [environ[name] for name in launcher.run if environ.get(name)]
    if not values and "MPI_LOCALRANKID" in launcher.recognised_by:
        values = [hydra_address(os.getppid())]
    return " ".join([launcher.name, *values]) if any(values) else ""


def hydra_address(pid: int) -> str:
    """Return where ``mpiexec`` of MPICH listens for its proxies; empty if process ``pid`` was not started by one.

    MPICH has no variable that tells runs apart. But on each machine the processes are children of a proxy, and its
    command line has this address.
    """
    with suppress(OSError, ValueError):
        while pid > 1:
            with open(f"/proc/{pid}/cmdline", encoding="utf-8", errors="replace") as file:
                arguments = file.read().split("\0")
            if "--control-port" in arguments[:-1]:
                return arguments[arguments.index("--control-port") + 1]
            with open(f"/proc/{pid}/stat", encoding="utf-8", errors="replace") as file:
                pid = int(file.read().rpartition(")")[2].split()[1])
    return ""
