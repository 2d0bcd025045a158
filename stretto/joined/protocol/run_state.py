"""What all machines know of their run."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from stretto.hooks.messages import Rates
from stretto.hooks.settings import ALLREDUCE, Options
from stretto.hooks.shared.recipes import EPOCHS
from stretto.joined.protocol.equal_inputs import Comparison
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.ledger import Ledger
from stretto.joined.protocol.sharing import AllReduceState, Sharing

MIN_INTERVAL: Final = 16
"""Of the default strategy: see ``Steady``."""
FIRST_STEPS: Final = 2
"""Every script makes these before its first round, whatever its share is."""


class RunConfig(Struct, kw_only=True):
    """What a machine needs to know before it can join a run that has begun.

    Attributes:
        shares: each machine's part of the data; empty if all parts are equal.
        has_given_shares: whether ``--share`` has set them.
        fills_shares: whether equal shares get the same number of batches. In earlier releases, they did not.
        division: empty until the scripts have shown what ``--divide`` means for them.
        shape: of a shared step; see :class:`~stretto.hooks.shared.recipes.Recipe`.
        strategy: the first one.
        frozen: the packed description of the frozen weights; empty if it cannot be compared.
        stages: the first slots, and those that were added each time.
    """

    options: Options
    machines: int
    shares: tuple[int, ...] = ()
    has_given_shares: bool = False
    fills_shares: bool = False
    division: str = ""
    shape: str = ""
    strategy: str = ""
    frozen: bytes = b""
    stages: list[list[Slot]] = []

    @property
    def is_default(self) -> bool:
        """Whether the user has named no strategy for the weights."""
        return self.options.strategy in (None, ALLREDUCE)

    @property
    def shares_steps(self) -> bool:
        return self.division not in ("", EPOCHS)

    @property
    def may_all_reduce(self) -> bool:
        return self.is_default and (self.division or self.options.divide) != EPOCHS

    @property
    def first_fractions(self) -> tuple[float, ...]:
        """Of a shared step, before any speed is measured."""
        sizes = [self.share_of(machine) if self.has_given_shares else 1 for machine in range(self.machines)]
        return tuple(size / sum(sizes) for size in sizes)

    def share_of(self, machine: int) -> int:
        return self.shares[machine] if machine < len(self.shares) else min(self.shares, default=1)


class ReplicaProgress(Struct, frozen=True, kw_only=True):
    """What one share of the data has contributed to the model.

    Attributes:
        round: the last round in which its script got the weights.
        pace: the steps of its script for each step of the run. A pass over a smaller share has fewer steps.
        speed: the part of these steps that it makes. A slow script with a fixed number of steps makes fewer.
        missed: the steps of the run by which its script lags, because the others trained while it was away.
        reached: the last step of its script that is in all fragments of the model.
        sent: by fragment, the later step that is in this fragment.
        dropped: the steps before ``reached`` that did not get into the model.
        warm_up: the rounds for which its optimizer, which began without a checkpoint, still gets used to the weights.
        follows_rates: whether its script trains with the run's learning rates instead of its own.
        needs_repair: whether its last update was rejected, and its script has yet to get the shared weights.
        is_stalled: whether the others have stopped waiting for its script.
        was_stalled: whether they have done so since its script started.
        is_behind: whether its script has no part of the shared steps, and passes through them behind the run.
    """

    round: int = -1
    pace: float = 1.0
    speed: float = 1.0
    missed: int = 0
    reached: int = 0
    sent: dict[int, int] = {}
    dropped: int = 0
    warm_up: int = 0
    follows_rates: bool = False
    needs_repair: bool = False
    is_stalled: bool = False
    was_stalled: bool = False
    is_behind: bool = False

    @property
    def steps_per_step(self) -> float:
        return self.pace * self.speed

    def in_run(self, global_step: int) -> int:
        """Return the step of the run at which its script has made this number of steps."""
        return global_step if global_step <= FIRST_STEPS else round(global_step / self.pace)


class Cadence(Struct, frozen=True):
    """Each weight is exchanged once in ``interval`` steps, which have ``parts`` rounds.

    With one part, the scripts wait for the result. Otherwise they train on, and get the result one round later.
    """

    interval: int = MIN_INTERVAL
    parts: int = 1

    @property
    def stride(self) -> int:
        """The steps between two rounds."""
        return self.interval // self.parts


class RunState(Struct, frozen=True, kw_only=True):
    """How far the run is. All machines compute the same one, and a machine that joins adopts it.

    Attributes:
        round: the number of rounds in which a script took part.
        global_step: the step of the furthest script.
        leader: the machine whose script decides the learning rates and the end, and whose files are the result.
        rates: the learning rates of the leader, or of the furthest script while the leader lags.
        has_old_rates: whether that script was missing from the last round.
        idle: the tensors that the furthest scripts keep frozen.
        factor: the default factor on the learning rates.
        steps: those that all rounds have covered.
        intervals: how often the last fragment was exchanged.
        agreement: the cosine between the updates of two machines, lately.
        cadence: of the default strategy.
        ages: for each fragment of the default strategy, the steps since its last exchange.
        next_fragment: the first one of the next round.
        delay: the seconds that a gather takes.
        usual_norm: the largest norm of an update lately.
        calls: how often the machines have called for a full round since the last round.
        last_step: that the leader's framework has named.
    """

    round: int = 0
    global_step: int = 0
    leader: int | None = None
    rates: Rates = {}
    has_old_rates: bool = False
    idle: frozenset[str] = frozenset()
    factor: float = 1.0
    steps: int = 0
    intervals: int = 0
    agreement: float = 0.0
    cadence: Cadence = Cadence()
    ages: tuple[int, ...] = ()
    next_fragment: int = 0
    delay: float = 0.0
    usual_norm: float = 0.0
    calls: int = 0
    replicas: dict[int, ReplicaProgress] = {}
    data: Ledger = Ledger()
    inputs: Comparison = Comparison()
    last_step: int | None = None
    sharing: Sharing = Sharing()
    all_reduce: AllReduceState = AllReduceState()

    def all_reduces(self, config: RunConfig) -> bool:
        return config.may_all_reduce and self.all_reduce.until is None

    def of(self, machine: int | None) -> ReplicaProgress:
        return ReplicaProgress() if machine is None else self.replicas.get(machine, ReplicaProgress())

    @property
    def due_fragments(self) -> range:
        """Those of the next round, unless it is a full one."""
        count = len(self.ages)
        return range(self.next_fragment, min(count, self.next_fragment + -(-count // self.cadence.parts)))
