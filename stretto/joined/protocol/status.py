"""What machines tell each other before each round."""

from __future__ import annotations

from typing import Literal, TypeAlias

from msgspec import Struct

from stretto.hooks.data_messages import DataState
from stretto.hooks.messages import Rates
from stretto.joined.protocol.layout import Slot

State: TypeAlias = Literal["spare", "starting", "stepping", "waiting", "ending", "finished", "failed"]
"""``spare``: no share of the data is free; ``starting``: the script has yet to make its first steps; ``waiting``: it
waits in an optimizer step for the next round; ``ending``: its ranks have ended, but not its command.
"""
RUNNING: tuple[State, ...] = ("starting", "stepping", "waiting", "ending")


class Report(Struct, frozen=True, kw_only=True):
    """The arrivals of a machine's ranks, in one. See :class:`~stretto.hooks.messages.Arrival`.

    Attributes:
        is_first: whether this start of the script has not arrived before.
        new: the slots that it has begun to train, each with the checksum of its initial values.
        idle: the tensors that it has trained before, and has kept frozen since the last round.
        optimizers: those whose tensors it has trained since the last round.
        frozen: in its first report, the packed description of its frozen weights.
        former_machines: in its first report, the number of machines that trained in its folder last time; else 0.
    """

    steps: int
    step_seconds: float = 0.0
    is_first: bool = False
    is_last: bool = False
    has_replaced_weights: bool = False
    new: list[tuple[Slot, int]] = []
    idle: list[str] = []
    optimizers: frozenset[str] = frozenset()
    rates: Rates = {}
    data: DataState = DataState()
    frozen: bytes = b""
    has_loaded_state: bool = False
    former_machines: int = 0


class Contribution(Struct, frozen=True, kw_only=True):
    """What one share of the data has contributed to the model.

    Attributes:
        round: the last round in which its script got the weights.
        missed: the steps by which its script lags, because the others trained while it was away.
        reached: the last step of its script that an exchange has covered.
        dropped: the steps before that one that did not get into the model.
        is_warming_up: whether its optimizer has yet to get used to the weights that the script was given.
    """

    round: int = -1
    missed: int = 0
    reached: int = 0
    dropped: int = 0
    is_warming_up: bool = False


class RoundProgress(Struct, frozen=True, kw_only=True):
    """How far the run is. All machines compute the same one, and a machine that joins adopts the newest.

    Attributes:
        round: the number of rounds in which a script took part.
        position, rates: the step of the furthest script, and its learning rates there.
    """

    round: int = 0
    position: int = 0
    rates: Rates = {}
    machines: dict[int, Contribution] = {}


class Status(Struct, frozen=True, kw_only=True):
    """One machine.

    Attributes:
        label: its number as an agent.
        host: its host name; empty if it is imitated.
        machine: its share of the data; None for a spare.
        position: the steps of its script.
        quiet_seconds: for how long its script has made no step.
        report: if it is waiting.
        progress_of_script: if the script has finished, the progress when it last got the weights.
        has_shared_weights: whether its script has ended with weights that all machines had.
        error: why the run cannot go on.
        sketch: a random projection of its last update, in the first rounds.
        exchange_seconds: how long its last exchange took.
        cores: the threads with which it computes an exchange.
        has_gpu: whether it computes on a GPU instead.
        mark: before the training, the name of a file that it has put into its working folder.
    """

    label: int
    machine: int | None
    state: State
    host: str = ""
    position: int = 0
    exit_code: int = 0
    quiet_seconds: float = 0.0
    report: Report | None = None
    progress: RoundProgress = RoundProgress()
    progress_of_script: RoundProgress | None = None
    has_shared_weights: bool = False
    error: str = ""
    sketch: list[float] = []
    exchange_seconds: float = 0.0
    cores: int = 1
    has_gpu: bool = False
    mark: str = ""

    @property
    def name(self) -> str:
        """Its share of the data, with its host."""
        return f"{self.machine} ({self.host})" if self.host else str(self.machine)
