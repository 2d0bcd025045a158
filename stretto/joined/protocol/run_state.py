"""What all machines know of their run."""

from __future__ import annotations

from msgspec import Struct

from stretto.hooks.messages.data import Probe
from stretto.hooks.messages.leader import Decision
from stretto.hooks.messages.rounds import Rates
from stretto.hooks.settings import Options
from stretto.hooks.shared.reasons import Cause, Reason, because
from stretto.joined.protocol.equal_inputs import Comparison
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.ledger import Ledger
from stretto.joined.protocol.machine_use import MachineUse
from stretto.joined.protocol.policy.cadence import MIN_INTERVAL as MIN_INTERVAL
from stretto.joined.protocol.policy.cadence import Cadence as Cadence
from stretto.joined.protocol.replicas import ReplicaProgress
from stretto.joined.protocol.sharing import AllReduceState, Sharing


class RunConfig(Struct, kw_only=True):
    """What a machine needs to know before it can join a run that has begun.

    Attributes:
        shares: each machine's part of the data; empty if all parts are equal.
        has_given_shares: whether ``--share`` has set them.
        fills_shares: whether equal shares get the same number of batches. In earlier releases, they did not.
        keeps_shuffle: whether shared steps keep the script's shuffle. In earlier releases, that needed an option.
        keeps_generators: whether a machine that trains alone leaves the script's generators as they are. In earlier
            releases, an endless loader, a stream and the script's own sampler got other ones.
        is_accelerate_plain: whether a loop around Accelerate in a single process is a plain loop. In earlier releases,
            it got only its machine's micro-batches, and their records have only those.
        division: empty until the scripts have shown what ``--divide`` means for them.
        shape: the batch size, accumulation and world size of a shared step; see
            :class:`~stretto.hooks.shared.recipes.Recipe`.
        strategy: the text of the strategy for local steps. Once these have begun, the agents may change it.
        frozen: the packed description of the frozen weights; empty if it cannot be compared.
        stages: the first slots, and those that were added each time.
        unequalized: the tensors that are embeddings or factors of LoRA.
        disabled_shortcuts: those that may have made all scripts fail. They are not saved.
    """

    options: Options
    machines: int
    shares: tuple[int, ...] = ()
    has_given_shares: bool = False
    fills_shares: bool = False
    keeps_shuffle: bool = True
    keeps_generators: bool = True
    is_accelerate_plain: bool = True
    division: str = ""
    shape: str = ""
    strategy: str = ""
    frozen: bytes = b""
    stages: list[list[Slot]] = []
    unequalized: tuple[str, ...] = ()
    disabled_shortcuts: tuple[str, ...] = ()

    @property
    def is_default(self) -> bool:
        """Whether the user has named no strategy for the weights."""
        return self.options.strategy is None or self.options.gradient_bits is not None

    @property
    def may_train_alone(self) -> bool:
        """Whether the run leaves machines out to be faster."""
        return self.options.may_train_alone and not self.has_given_shares

    @property
    def keeps_training(self) -> bool:
        """Whether it keeps the script's batches, steps and optimizer on any link."""
        return self.may_train_alone and self.options.keeps_training

    @property
    def first_fractions(self) -> tuple[float, ...]:
        """Each machine's fraction of a shared step, before any speed is measured."""
        sizes = [self.share_of(machine) if self.has_given_shares else 1 for machine in range(self.machines)]
        return tuple(size / sum(sizes) for size in sizes)

    @property
    def all_shares(self) -> list[int]:
        return [self.share_of(machine) for machine in range(self.machines)]

    def share_of(self, machine: int) -> int:
        return self.shares[machine] if machine < len(self.shares) else min(self.shares, default=1)


class RunState(Struct, frozen=True, kw_only=True):
    """How far the run is. All machines compute the same one, and a machine that joins adopts it.

    It changes only through the functions of :mod:`stretto.joined.protocol.events`.

    Attributes:
        round: the number of rounds in which a script took part.
        global_step: the step of the furthest script.
        earlier_steps: those of the command's earlier processes, and those that were discarded.
        abandoned_step: after which this training has last begun again, since its script could not be restored.
        leader: the machine whose script decides the learning rates and the end, and whose files are the result.
        rates: the learning rates of the leader, or of the furthest script while the leader lags.
        has_old_rates: whether that script was missing from the last round.
        idle: the tensors that the furthest scripts keep frozen.
        factor: the default factor on the learning rates.
        steps: the steps that all rounds have covered.
        intervals: how often the last fragment was exchanged.
        agreement: the cosine between the updates of two machines, lately.
        cadence: how often DiLoCo exchanges.
        ages: for each fragment of the default strategy, the steps since its last exchange.
        next_fragment: the first fragment of the next round.
        delay: the seconds that a gather takes.
        usual_norm: the largest norm of an update lately.
        calls: how often the machines have called for a full round since the last round.
        replicas: by the number of the machine.
        data, inputs: the progress in divided epochs, and the comparison of scripts without a loader.
        datasets: samples of the training data, with which those of a newcomer are compared.
        has_several_datasets: whether a script has trained on more than one. Then some may lack their samples.
        last_step: the last step of the training, if the leader's framework has named it.
        sharing: the progress in shared steps.
        use: whether one machine trains alone.
        discard_limit: scripts that all fail before this step start from the beginning. It is not saved.
        is_new: whether it has begun in this job, and from no checkpoint. It is not saved.
        restored_round: the round before which all waiting scripts have got the saved optimizer state, or 0.
        decisions: those of the leader that lie ahead, and all stops and retries.
        values: by topic, those of the leader that a restarted script needs again, such as the values of a trial.
    """

    round: int = 0
    global_step: int = 0
    earlier_steps: int = 0
    abandoned_step: int = 0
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
    datasets: tuple[Probe, ...] = ()
    has_several_datasets: bool = False
    last_step: int | None = None
    restored_round: int = 0
    decisions: tuple[Decision, ...] = ()
    values: dict[str, str] = {}
    discard_limit: int = 0
    is_new: bool = False
    sharing: Sharing = Sharing()
    use: MachineUse = MachineUse()
    all_reduce: AllReduceState = AllReduceState()

    @property
    def has_begun(self) -> bool:
        """Also true before the first round of a run that may continue from its scripts' checkpoints."""
        return self.round > 0 or self.steps > 0

    @property
    def fault(self) -> Reason | None:
        """Why a run without options must not end with success. An obstacle counts once machines make local steps."""
        own = self.all_reduce
        makes_local_steps = own.until is not None and not self.use.is_undivided
        found = own.deviation, own.obstacle if makes_local_steps else None
        return next((one for one in found if one is not None and one.is_fault), None)

    @property
    def least_bits(self) -> int:
        """The fewest that the run may choose."""
        return max(self.all_reduce.least_bits, self.all_reduce.check.at(self.global_step).bits)

    @property
    def standing_plan(self) -> int:
        """The number of the plan with which the ranks may go on; 0 if a round has changed its bits or its members."""
        plan = self.all_reduce.plan
        has_members = not any(self.of(machine).is_behind for machine in plan.machines)
        return plan.number if plan.is_standing and plan.bits == self.all_reduce.bits and has_members else 0

    def find_harm(self, config: RunConfig) -> Reason | None:
        """Return why a run without options must share no further steps."""
        if not config.keeps_training:
            return None
        if (reason := self.all_reduce.deviation) is not None and reason.needs_one_machine:
            return reason
        clause = self.sharing.lasting_estimates
        return because(Cause.ESTIMATED_METRICS, clause) if clause else None

    def of(self, machine: int | None) -> ReplicaProgress:
        return ReplicaProgress() if machine is None else self.replicas.get(machine, ReplicaProgress())

    def find_next_round(self, step: int) -> int:
        """Return the step up to which a script trains on while the partial round of this step is made."""
        return self.sharing.end_of_cycle(step + self.sharing.count_steps(self.cadence.stride))

    def ages_of(self, fragments: int) -> tuple[int, ...]:
        """Return the ages of this number of fragments. They begin at 0 when the model is divided anew."""
        return self.ages if len(self.ages) == fragments else (0,) * fragments

    @property
    def due_fragments(self) -> range:
        """The fragments of the next round, unless it is a full one."""
        count = len(self.ages)
        return range(self.next_fragment, min(count, self.next_fragment + -(-count // self.cadence.parts)))
