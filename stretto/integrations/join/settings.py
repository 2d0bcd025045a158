"""What the machines of a run agree on, and what a machine tells its command through the environment."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

VARIABLE: Final = "STRETTO_JOIN"
"""Holds the :class:`Settings` as JSON. ``script/startup/sitecustomize.py`` has this name too."""
LABEL_FILE: Final = "label"
"""In the state folder of an invited machine: empty while the machine joins, and then the number that it was given."""


class Options(Struct, frozen=True, kw_only=True):
    """The options of ``stretto join`` that hold for the whole run. The first machine chooses them.

    Attributes:
        strategy: None for the default, whose interval follows the network.
        data: the text of ``--data``.
        trusts_data: the option ``--trust-data``.
        last_step: the value of ``--steps``.
        lr_factor: the value of ``--lr-factor``.
        seed: the seed of scripts that set none.
    """

    strategy: str | None = None
    data: str = "auto"
    trusts_data: bool = False
    last_step: int | None = None
    lr_factor: float | None = None
    seed: int = 0


class Launch(Struct, frozen=True, kw_only=True):
    """The argument of a machine process.

    Attributes:
        command: the training on one machine, with placeholders.
        restarts: how often the command may be restarted; None for no limit.
        threads: ``OMP_NUM_THREADS`` for the command; None leaves it unset.
        gpus: for imitated machines, the GPUs that they divide among themselves. None on a real machine.
        exchange_gpu: the index of the GPU on which the machine process computes exchanges; None for the CPU.
        is_invited: whether the machine has a launcher of its own, as in a run with an invitation.
    """

    command: tuple[str, ...]
    options: Options = Options()
    restarts: int | None = None
    threads: str | None = None
    gpus: tuple[str, ...] | None = None
    exchange_gpu: int | None = None
    is_invited: bool = False


class Settings(Struct, frozen=True, kw_only=True):
    """What each Python process of the command knows.

    Attributes:
        address: the Unix socket of the machine process.
        store_port: on an imitated machine, the port that replaces those of ``torch.distributed``; else 0.
        parent_has_optimizer: whether the process that has started this one had created an optimizer.
    """

    machine: int
    machines: int
    options: Options
    address: str
    store_port: int = 0
    parent_has_optimizer: bool = False
