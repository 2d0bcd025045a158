"""What the machines of a run agree on, and what a machine tells its command through the environment."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from .encoding import Message
from .files.config import ResumeConfig, UndoConfig
from .messages.leader import Briefing
from .shared.first_steps import FirstStepsConfig
from .shared.tiles import EXACT

VARIABLE: Final = "STRETTO_JOIN"
"""Holds the :class:`Settings` as JSON. ``intercept/startup/sitecustomize.py`` has this name too."""
ALLREDUCE: Final = "allreduce"
"""The strategy that all-reduces the gradients of each shared step."""
ALLREDUCE_BY_BITS: Final = {EXACT: ALLREDUCE} | {bits: f"{ALLREDUCE}(codec=scaled_int{bits})" for bits in (8, 4)}


@dataclass(frozen=True, kw_only=True)
class Options(Message):
    """The options of ``stretto join`` that hold for the whole run. The first machine chooses them.

    Attributes:
        strategy: None for the default, whose interval follows the network.
        data: the text of ``--data``.
        trusts_data: the option ``--trust-data``.
        last_step: the value of ``--steps``.
        lr_factor: the value of ``--lr-factor``.
        divides_schedule: the option ``--divide-schedule``.
        divide: the value of ``--divide``. A run that was saved without it has divided epochs.
        seed: the seed of scripts that set none.
        may_train_alone: whether one machine takes all the work if that is faster. The default allows it.
        fastest: the option ``--fastest``. A run that has begun before there was one has None, and behaves as with it.
    """

    strategy: str | None = None
    data: str = "auto"
    trusts_data: bool = False
    last_step: int | None = None
    lr_factor: float | None = None
    divides_schedule: bool = False
    divide: str = "epochs"
    seed: int = 0
    may_train_alone: bool = False
    fastest: bool | None = None

    @property
    def keeps_training(self) -> bool:
        """Whether a run that chooses for itself must do without turns and local steps."""
        return self.divide == "auto" and self.strategy is None and self.fastest is False

    @property
    def gradient_bits(self) -> int | None:
        """None unless the user has asked for an all-reduce."""
        return next((bits for bits, text in ALLREDUCE_BY_BITS.items() if text == self.strategy), None)


@dataclass(frozen=True, kw_only=True)
class Settings(Message):
    """What each Python process of the command knows.

    Attributes:
        address: the Unix socket of the machine process.
        shares: for each machine, its part of the data as a small whole number; empty if all parts are equal.
        has_given_shares: whether ``--share`` has set them.
        fills_shares: whether equal shares get the same number of batches.
        keeps_shuffle: whether shared steps keep the script's shuffle.
        keeps_generators: whether a machine that trains alone leaves the script's generators as they are.
        is_accelerate_plain: whether a loop around Accelerate in a single process is a plain loop.
        division: the run's, if that is fixed.
        fractions: of a shared step, until the run assigns them anew.
        all_reduces: whether shared steps begin by all-reducing their gradients.
        begins_apart: whether a framework makes its first steps alone. A plain loop is told so at its first offer.
        keeps_training: whether the run has no options, and so divides only what it can keep true.
        store_port: on a machine of ``--local``, the port that replaces those of ``torch.distributed``; else 0.
        parent_has_optimizer: whether the process that has started this one had created an optimizer.
        is_dry_run: whether ``stretto plan`` only times the first steps.
        undo_log: which files the command must not replace.
        resume: None unless this machine may train alone.
        journal: takes the place of ``resume`` if it may not. Only its databases and its shell's logs are noted there.
        first_steps: None if the script joins others that are training.
        shortcut_file, disabled_shortcuts: see :class:`~.shared.shortcut_use.Shortcuts`.
    """

    machine: int
    machines: int
    options: Options
    address: str
    shares: tuple[int, ...] = ()
    has_given_shares: bool = False
    fills_shares: bool = False
    keeps_shuffle: bool = True
    keeps_generators: bool = True
    is_accelerate_plain: bool = True
    division: str = ""
    fractions: tuple[float, ...] = ()
    all_reduces: bool = False
    begins_apart: bool = False
    keeps_training: bool = False
    store_port: int = 0
    parent_has_optimizer: bool = False
    briefing: Briefing = field(default_factory=Briefing)
    is_dry_run: bool = False
    undo_log: UndoConfig | None = None
    resume: ResumeConfig | None = None
    journal: ResumeConfig | None = None
    first_steps: FirstStepsConfig | None = None
    shortcut_file: str = ""
    disabled_shortcuts: tuple[str, ...] = ()
