"""What a launcher tells the machine process that it starts."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from stretto.hooks.settings import Options

OFF: Final = "off"
BACKUP_LIMIT: Final = 5.0
FLAWED: Final = "flawed"
"""With ``--local``, a file beside the saved states that marks a run whose result must come with an error."""
SHARED_PATHS_VARIABLE: Final = "STRETTO_SHARED_PATHS"
"""With ``--local``, the folder in which the copies of the command note what they do to their files."""


class Launch(Struct, frozen=True, kw_only=True):
    """The argument of a machine process.

    Attributes:
        command: the training on one machine, with placeholders.
        restarts: how often the command may be restarted; None for no limit.
        threads: ``OMP_NUM_THREADS`` for the command; None leaves it unset.
        gpus: for the machines of ``--local``, the GPUs that they divide among themselves. None on a real machine.
        exchange_gpu: the index of the GPU on which the machine process computes exchanges; None for the CPU.
        is_invited: whether the machine has a launcher of its own, as in a run with an invitation.
        shares: the relative speed of this machine, or those of all machines by their numbers; empty if not given.
        machines: among how many machines the data is divided. Further ones are spares.
        resumes: the runs whose saved state this one may begin with, the newest first.
        output: the folder that the command writes, with placeholders; empty if it is not named.
        is_home: whether the user has begun the run on this machine, with an invitation.
        backup: the URL of a bucket, or :data:`OFF`. If it is empty, an attached launcher keeps the backup.
        backup_limit: the gigabytes that backups may send in an hour.
        former_buckets: those of the runs in ``resumes``.
        task: its index in a job array, whose tasks may all have one command.
        saved_in: the folder of the saved states under ``--local``.
        variables: digests of the environment in which the run began, by which a job finds its own run of a sweep.
        accepts_changes: whether the user has asked to continue the run, even if the script now begins otherwise.
        rejected: by their seeds, the runs that have proved to be other trainings, each with what has changed.
        other_seeds: those of the runs of this command that are left to other jobs, and still need their files.
    """

    command: tuple[str, ...]
    options: Options = Options()
    restarts: int | None = None
    threads: str | None = None
    gpus: tuple[str, ...] | None = None
    exchange_gpu: int | None = None
    is_invited: bool = False
    shares: tuple[float, ...] = ()
    machines: int = 0
    resumes: tuple[str, ...] = ()
    output: str = ""
    is_home: bool = False
    backup: str = ""
    backup_limit: float = BACKUP_LIMIT
    former_buckets: tuple[str, ...] = ()
    task: str = ""
    saved_in: str = ""
    variables: dict[str, str] = {}
    accepts_changes: bool = False
    rejected: dict[int, tuple[str, ...]] = {}
    other_seeds: tuple[int, ...] = ()

    @property
    def bucket(self) -> str:
        return "" if self.backup == OFF else self.backup

    @property
    def has_backup_at_home(self) -> bool:
        return not (self.backup or self.is_invited)

    def output_of(self, machine: int) -> str:
        return self.output.replace("{machine}", str(machine)).replace("{machines}", str(self.machines))
