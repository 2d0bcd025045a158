"""Format 1 of the header of a saved run. Every later release must open it.

These structs belong to the file alone, so the protocol may rename and reshape its own. An attribute has the name that
the protocol uses, and ``field(name=...)`` keeps the name in the file. Fields with defaults may be added, in an
``array_like`` struct only at the end. Any other change needs a new format.
"""

from __future__ import annotations

from msgspec import Struct, field

from stretto.hooks.settings import Options


class SavedSlot(Struct, array_like=True):
    tensor: str
    part: str
    shape: tuple[int, ...]
    dtype: str


class SavedBuffer(Struct):
    dtype: str
    shape: list[int]
    data: str


class SavedConfig(Struct):
    options: Options  # Shared with run.json, whose fields are fixed too.
    machines: int
    shares: tuple[int, ...] = ()
    has_given_shares: bool = False
    fills_shares: bool = False
    keeps_shuffle: bool = False
    keeps_generators: bool = False
    is_accelerate_plain: bool = False
    division: str = ""
    shape: str = ""
    strategy: str = ""
    frozen: bytes = b""
    stages: list[list[SavedSlot]] = []
    unequalized: tuple[str, ...] = ()


# Divided epochs


class SavedMark(Struct, frozen=True, array_like=True):
    epoch: int = 0
    position: int = 0


class SavedReader(Struct, frozen=True, array_like=True):
    is_fresh: bool = False
    offset: int | None = None
    is_guessed: bool = False
    mark: SavedMark = SavedMark()
    trained: int = 0
    ends_early: bool = False
    may_skip: bool = True


class SavedShard(Struct, array_like=True):
    mark: SavedMark | None = None
    size: int = 0
    trained: int = 0
    repeated: int = 0
    missed: int = 0
    reader: SavedReader = SavedReader()
    gaps: tuple[tuple[SavedMark, SavedMark], ...] = ()


class SavedReading(Struct):
    loader: str = ""
    unit: str = "samples"
    epoch: int = 0
    position: int = 0
    size: int = 0
    trained: int = 0
    order: str = ""
    seed: int | None = None
    resumes_first_epoch: bool = False
    is_regular: bool = True
    is_shortened: bool = False
    has_backlog: bool = False


class SavedLedger(Struct, frozen=True):
    shards: dict[int, SavedShard] = field(default={}, name="shares")
    first: SavedReading | None = None
    origins: tuple[int, ...] = ()
    orders: dict[int, tuple[str, int | None]] = {}
    is_regular: bool = True
    is_exact: bool = True
    vacant: frozenset[int] = frozenset()
    rearranged: int = -1
    taken_over: dict[int, int] = {}


class SavedComparison(Struct, frozen=True):
    windows: int = 0
    equal: tuple[int, int] | None = None
    was_equal: bool = False


# Shared steps


class SavedAssignment(Struct):
    start: int
    fractions: tuple[float, ...] = field(name="parts")
    turns: tuple[int, ...] = ()


class SavedSharing(Struct, frozen=True):
    assignments: tuple[SavedAssignment, ...] = field(default=(), name="deals")
    machines: int = 0
    first: int = 0
    last_full_sync: int = field(default=0, name="ended_pass")
    settled: dict[int, int] = {}
    missed: float = 0.0
    samples: float = 0.0
    epoch: float | None = None
    origin: int = 0
    speeds: dict[int, tuple[float, int]] = {}
    returned: frozenset[int] = frozenset()
    seeds: dict[int, tuple[int, int]] = {}
    had_other_data: bool = field(default=False, name="is_rough")
    turns_since: int | None = None
    pending_steps: int = 0
    has_paired_batches: bool = False


class SavedTiming(Struct):
    exchange: float
    computing: dict[int, float]


class SavedAllReduce(Struct, frozen=True):
    timings: tuple[SavedTiming, ...] = ()
    obstacle: str = ""
    until: int | None = None
    deviation: str = field(default="", name="flaw")
    optimizers_differ: bool = field(default=False, name="are_apart")
    step: int = 0
    short_step: int = 0
    sizes: dict[int, int] = {}
    rounded_steps: dict[int, int] = {}
    probe_step: int | None = None
    local_steps: int = 0
    returns: int = 0
    all_reduces: int = field(default=1, name="turns")
    fault: str = ""


# The whole run


class SavedReplica(Struct):
    round: int = -1
    pace: float = 1.0
    speed: float = 1.0
    missed: int = 0
    reached: int = 0
    sent: dict[int, int] = {}
    dropped: int = 0
    warm_up: int = 0
    follows_rates: bool = False
    needs_repair: bool = field(default=False, name="is_spoiled")
    is_stalled: bool = field(default=False, name="is_late")
    was_stalled: bool = field(default=False, name="was_late")
    is_behind: bool = field(default=False, name="is_passing")
    admitted_at: int = 0


class SavedDecision(Struct):
    action: str
    training: int
    global_step: int
    batch_size: int = 0


class SavedCadence(Struct, frozen=True):
    interval: int = 16
    parts: int = 1


class SavedMachineUse(Struct, frozen=True):
    trainer: int | None = None
    is_undivided: bool = False


class SavedState(Struct):
    round: int = 0
    global_step: int = field(default=0, name="position")
    leader: int | None = None
    rates: dict[str, list[float | None]] = {}
    has_old_rates: bool = False
    idle: frozenset[str] = frozenset()
    factor: float = 1.0
    steps: int = 0
    intervals: int = 0
    agreement: float = 0.0
    cadence: SavedCadence = SavedCadence()
    ages: tuple[int, ...] = ()
    next_fragment: int = 0
    delay: float = 0.0
    usual_norm: float = 0.0
    calls: int = 0
    replicas: dict[int, SavedReplica] = field(default={}, name="machines")
    data: SavedLedger = SavedLedger()
    inputs: SavedComparison = SavedComparison()
    last_step: int | None = None
    decisions: tuple[SavedDecision, ...] = ()
    values: dict[str, str] = {}
    sharing: SavedSharing = SavedSharing()
    all_reduce: SavedAllReduce = field(default=SavedAllReduce(), name="sums")
    use: SavedMachineUse = SavedMachineUse()
    earlier_steps: int = 0
    abandoned_step: int = 0


class SavedStateTensor(Struct):
    name: str
    dtype: str
    nbytes: int


class SavedCallbackFile(Struct):
    root: int | None
    name: str
    digest: str
    machine: int
    modified: int


class SavedOwnHistory(Struct):
    is_in_step: bool
    callbacks: str
    schedules: str
    roots: tuple[str, ...] = ()
    files: tuple[SavedCallbackFile, ...] = ()
    shuffle: str = ""
    appended: str = ""


class SavedHistory(Struct):
    training: int
    global_step: int
    state: str
    logs: tuple[str, ...] = ()
    folders: tuple[str, ...] = ()
    checkpoints: frozenset[tuple[int, str]] = frozenset()
    removed: frozenset[tuple[int, str]] = frozenset()
    needed: frozenset[str] | None = None
    own: SavedOwnHistory | None = None


class SavedRecordPiece(Struct):
    last: int
    global_step: int
    ranks: tuple[str, ...]


class SavedHeader(Struct):
    config: SavedConfig = field(name="record")
    state: SavedState
    strategy: str
    blocks: list[int]
    buckets: list[list[int]]
    outer: str
    machine: int | None = None
    names: dict[str, str] = {}
    buffers: dict[str, SavedBuffer] = {}
    optimizer: list[SavedStateTensor] | None = None
    history: SavedHistory | None = None
    reads: list[SavedRecordPiece] = []
