"""All that can happen to the :class:`RunState`, and the one function that changes it.

Every machine applies the same events in the same order, because it derives them from the same gathered statuses.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, TypeAlias

from msgspec.structs import replace

from stretto.hooks.messages.data import Probe
from stretto.hooks.messages.leader import RETRY, STOP, Decision
from stretto.hooks.messages.rounds import Rates
from stretto.hooks.shared.assignments import Assignment
from stretto.hooks.shared.reasons import Cause, Reason, because
from stretto.joined.protocol.equal_inputs import Comparison
from stretto.joined.protocol.ledger import Ledger
from stretto.joined.protocol.machine_use import MachineUse, StepTimes
from stretto.joined.protocol.policy.values import DivisionDecision
from stretto.joined.protocol.replicas import ReplicaEvent, ReplicaProgress
from stretto.joined.protocol.run_state import MIN_INTERVAL, Cadence, RunState
from stretto.joined.protocol.sharing import AllReduceState, ProbedLink, Sharing, Suspicion

# The replicas


class ReplicasChanged(NamedTuple):
    """Each of these replicas makes a transition."""

    events: Mapping[int, ReplicaEvent]


class ProgressMeasured(NamedTuple):
    """These replicas have new lags, paces or counts. Their states stay."""

    replicas: Mapping[int, ReplicaProgress]


class LeaderChanged(NamedTuple):
    leader: int | None


class Decided(NamedTuple):
    decision: Decision


class ValueKept(NamedTuple):
    topic: str
    value: str


class OptimizerStateRestored(NamedTuple):
    """The scripts of this coming round have got the saved optimizer state. 0 if they have not."""

    round: int


class CommandsRestarted(NamedTuple):
    """All commands start again, and the next round is a first one. They repeat what the leader has decided."""


class DiscardLimitSet(NamedTuple):
    step: int


class TrainingDiscarded(NamedTuple):
    """All commands start again, and nothing of their first steps counts."""


class TrainingLeft(NamedTuple):
    """The machine that trains alone begins a training with other weights, or begins its training again."""


class UseUpdated(NamedTuple):
    use: MachineUse


class TrainerChosen(NamedTuple):
    """No script runs. That of this machine is going to train alone."""

    machine: int


# The rounds


class DelayMeasured(NamedTuple):
    seconds: float


class FullRoundCalled(NamedTuple):
    """A full round is needed, but not all scripts wait yet."""

    calls: int


class RoundBegun(NamedTuple):
    """``steps`` are those that the round covers. The other fields become those of the state."""

    steps: int
    global_step: int
    leader: int
    rates: Rates
    has_old_rates: bool
    idle: frozenset[str]


class UpdatesJudged(NamedTuple):
    usual_norm: float


class UpdatesCompared(NamedTuple):
    cosine: float


class FragmentsExchanged(NamedTuple):
    """A round that covers these ``steps`` has exchanged some of the model's fragments."""

    fragments: range
    total: int
    steps: int


class CadenceChosen(NamedTuple):
    cadence: Cadence


class RatesScaled(NamedTuple):
    factor: float


# The data


class LastStepNamed(NamedTuple):
    last_step: int | None


class InputsCompared(NamedTuple):
    inputs: Comparison


class DatasetsSeen(NamedTuple):
    datasets: tuple[Probe, ...]
    are_several: bool


class LedgerUpdated(NamedTuple):
    ledger: Ledger


class SharingUpdated(NamedTuple):
    sharing: Sharing


class CountRestarted(NamedTuple):
    """The run counts its shared steps anew, as the furthest script does."""

    sharing: Sharing


# The all-reduce


class StepReduced(NamedTuple):
    """An all-reduce has had this ``fraction`` of the samples of so many ``steps``, each with ``all_reduces``."""

    step: int
    all_reduces: int
    fraction: float
    steps: int = 1
    was_early: bool = False


class GradientsJudged(NamedTuple):
    usual_norm: float
    suspects: dict[int, Suspicion]


class UnknownLossSliced(NamedTuple):
    """Whether the model is that of the script alone now depends on its loss."""


class DeviationFound(NamedTuple):
    """The model is no longer that of the script alone. The run keeps the first reason, unless another ``is_grave``."""

    reason: Reason
    optimizers_differ: bool = False
    is_grave: bool = False


class OptimizersParted(NamedTuple):
    """Replicas that have trained apart have not come to the same bits."""


class OptimizerStateCopied(NamedTuple):
    """The active replicas have the optimizer state of one of them."""


class AllReducesForgotten(NamedTuple):
    """The scripts have all-reduced their first steps, and go on with a division that has no all-reduce."""


# The changes of mode


class DivisionDecided(NamedTuple):
    decision: DivisionDecision


class GradientsSized(NamedTuple):
    """They have these bytes, by bits. The bits are then chosen anew."""

    sizes: dict[int, int]


class BitsChosen(NamedTuple):
    bits: int
    seconds: dict[int, float]


class BitsLimited(NamedTuple):
    least: int


class ObstacleFound(NamedTuple):
    """The next round must change to local steps."""

    reason: Reason


class LocalStepsBegun(NamedTuple):
    """The steps after the present one have no all-reduce."""


class LinkProbed(NamedTuple):
    link: ProbedLink


class LinkRecovered(NamedTuple):
    """The next full round must end the local steps."""


class LocalStepsEnded(NamedTuple):
    """The active replicas have equal weights and optimizer states, and all-reduce again."""


_ReplicaChange: TypeAlias = (
    ReplicasChanged
    | ProgressMeasured
    | LeaderChanged
    | Decided
    | ValueKept
    | OptimizerStateRestored
    | CommandsRestarted
    | DiscardLimitSet
    | TrainingDiscarded
    | TrainingLeft
    | UseUpdated
    | TrainerChosen
)
_RoundChange: TypeAlias = (
    DelayMeasured
    | FullRoundCalled
    | RoundBegun
    | UpdatesJudged
    | UpdatesCompared
    | FragmentsExchanged
    | CadenceChosen
    | RatesScaled
)
_DataChange: TypeAlias = LastStepNamed | InputsCompared | DatasetsSeen | LedgerUpdated | SharingUpdated | CountRestarted
_AllReduceChange: TypeAlias = (
    StepReduced
    | GradientsJudged
    | UnknownLossSliced
    | DeviationFound
    | OptimizersParted
    | OptimizerStateCopied
    | AllReducesForgotten
)
_ModeChange: TypeAlias = (
    DivisionDecided
    | GradientsSized
    | BitsLimited
    | BitsChosen
    | ObstacleFound
    | LocalStepsBegun
    | LinkProbed
    | LinkRecovered
    | LocalStepsEnded
)
Event: TypeAlias = _ReplicaChange | _RoundChange | _DataChange | _AllReduceChange | _ModeChange


def apply(state: RunState, *events: Event) -> RunState:
    """Return the state after these events."""
    for event in events:
        if isinstance(event, _ReplicaChange):
            state = _change_replicas(state, event)
        elif isinstance(event, _RoundChange):
            state = _change_round(state, event)
        elif isinstance(event, _DataChange):
            state = _change_data(state, event)
        elif isinstance(event, _ModeChange):
            state = _change_mode(state, event)
        else:
            state = _change_all_reduce(state, event)
    return state


def _change_replicas(state: RunState, event: _ReplicaChange) -> RunState:
    match event:
        case ReplicasChanged(events):
            changed = {machine: state.of(machine).after(one) for machine, one in events.items()}
            return replace(state, replicas=state.replicas | changed)
        case ProgressMeasured(replicas):
            assert all(own.state is state.of(machine).state for machine, own in replicas.items())
            return replace(state, replicas={**state.replicas, **replicas})
        case LeaderChanged(leader):
            return replace(state, leader=leader)
        case Decided(decision):
            needed = [x for x in state.decisions if x.action in (STOP, RETRY) or x.global_step >= state.global_step]
            return replace(state, decisions=tuple(dict.fromkeys([*needed, decision])))
        case ValueKept(topic, value):
            return replace(state, values=state.values | {topic: value})
        case CommandsRestarted():
            return _begin_again(state)
        case DiscardLimitSet(step):
            return replace(state, discard_limit=step)
        case TrainingDiscarded():
            return RunState(delay=state.delay)
        case TrainingLeft():
            use = MachineUse(trainer=state.use.trainer, is_undivided=True)
            return RunState(delay=state.delay, earlier_steps=state.earlier_steps + state.global_step, use=use)
        case OptimizerStateRestored(number):
            return replace(state, restored_round=number)
        case UseUpdated(use):
            return replace(state, use=use)
        case TrainerChosen(machine):
            return _choose_trainer(state, machine)


def _choose_trainer(state: RunState, machine: int) -> RunState:
    before = state.use
    use = MachineUse(
        trainer=machine,
        is_undivided=before.is_undivided or not state.has_begun,
        calls=before.calls,
        failed_at=before.failed_at,
        times=StepTimes(slowness=before.times.slowness, excess=before.times.excess),
    )
    assignments = (Assignment.to_one(machine, state.sharing.machines),) if state.round else ()
    return replace(state, use=use, discard_limit=0, sharing=replace(state.sharing, assignments=assignments))


def _begin_again(state: RunState) -> RunState:
    fresh = RunState(
        delay=state.delay, earlier_steps=state.earlier_steps, decisions=state.decisions, values=state.values
    )
    fresh = replace(fresh, use=state.use if state.use.trainer is not None else MachineUse())
    if not state.has_begun:
        return fresh
    own = state.all_reduce
    all_reduce = AllReduceState(deviation=own.deviation, rounded_steps=own.rounded_steps, local_steps=own.local_steps)
    sharing = Sharing(missed=state.sharing.missed, turns_since=state.sharing.turns_since)
    return replace(fresh, steps=state.steps, sharing=sharing, all_reduce=all_reduce)


def _change_round(state: RunState, event: _RoundChange) -> RunState:
    match event:
        case DelayMeasured(seconds):
            return replace(state, delay=seconds)
        case FullRoundCalled(calls):
            return replace(state, calls=max(state.calls, calls))
        case RoundBegun():
            return replace(
                state,
                round=state.round + 1,
                steps=state.steps + event.steps,
                global_step=event.global_step,
                leader=event.leader,
                rates=event.rates,
                has_old_rates=event.has_old_rates,
                idle=event.idle,
                calls=0,
            )
        case UpdatesJudged(usual_norm):
            return replace(state, usual_norm=usual_norm)
        case UpdatesCompared(cosine):
            return replace(state, agreement=round(cosine, 3))
        case FragmentsExchanged(fragments, total, steps):
            ages = [0 if fragment in fragments else age + steps for fragment, age in enumerate(state.ages_of(total))]
            intervals = state.intervals + (fragments.stop == total)
            return replace(state, ages=tuple(ages), intervals=intervals, next_fragment=fragments.stop % total)
        case CadenceChosen(cadence):
            return replace(state, cadence=cadence)
        case RatesScaled(factor):
            return replace(state, factor=factor)


def _change_data(state: RunState, event: _DataChange) -> RunState:
    match event:
        case LastStepNamed(last_step):
            return replace(state, last_step=last_step)
        case InputsCompared(inputs):
            return replace(state, inputs=inputs)
        case DatasetsSeen(datasets, are_several):
            return replace(state, datasets=datasets, has_several_datasets=state.has_several_datasets or are_several)
        case LedgerUpdated(ledger):
            return replace(state, data=ledger)
        case SharingUpdated(sharing):
            return replace(state, sharing=sharing)
        case CountRestarted(sharing):
            replicas = {machine: replace(own, reached=0, sent={}) for machine, own in state.replicas.items()}
            return replace(state, sharing=sharing, global_step=0, replicas=replicas)


def _change_all_reduce(state: RunState, event: _AllReduceChange) -> RunState:
    own = state.all_reduce
    match event:
        case StepReduced():
            return _count_all_reduce(state, event)
        case DeviationFound(reason, differ, is_grave):
            has_other_cause = own.deviation is not None and own.deviation.cause is not reason.cause
            if reason.replaces(own.deviation) or (is_grave and has_other_cause):
                own = replace(own, deviation=reason)
            own = replace(own, optimizers_differ=own.optimizers_differ or differ)
        case GradientsJudged(usual_norm, suspects):
            own = replace(own, usual_norm=usual_norm, suspects=suspects)
        case AllReducesForgotten():
            return replace(state, all_reduce=AllReduceState(), use=MachineUse())
        case UnknownLossSliced():
            own = replace(own, slices_unknown_loss=True)
        case OptimizersParted():
            own = replace(own, optimizers_differ=True)
        case OptimizerStateCopied():
            own = replace(own, optimizers_differ=False)
    return replace(state, all_reduce=own)


def _change_mode(state: RunState, event: _ModeChange) -> RunState:
    own = state.all_reduce
    match event:
        case DivisionDecided(decision):
            takes_turns = decision.candidate.way == "turns"
            use = replace(state.use, decision=decision, takes_turns=takes_turns, needs_timing=False, is_apart=False)
            return replace(state, use=use)
        case GradientsSized(sizes):
            own = replace(own, sizes=sizes, bits=0)
        case BitsChosen(bits, seconds):
            own = replace(own, bits=bits, seconds=seconds)
        case BitsLimited(least):
            own = replace(own, least_bits=least, bits=max(least, own.bits))
        case ObstacleFound(reason):
            own = replace(own, obstacle=own.obstacle or reason)
        case LocalStepsBegun():
            # Each return costs a copy of the optimizer state, so a link that keeps failing is probed ever later.
            pause = MIN_INTERVAL * 4 ** min(own.returns, 4) * state.sharing.cycle_length
            probe_step = state.global_step + pause if own.blames_link else None
            own = replace(own, until=state.global_step if own.step else 0, probe_step=probe_step)
        case LinkProbed(link):
            own = replace(own, link=link)
        case LinkRecovered():
            own = replace(own, obstacle=None, probe_step=None)
        case LocalStepsEnded():
            made = max(1, state.global_step - (own.until or state.sharing.first))
            own = replace(own, until=None, local_steps=own.local_steps + made, returns=own.returns + 1)
            return replace(state, all_reduce=own, cadence=Cadence())
    return replace(state, all_reduce=own)


def _count_all_reduce(state: RunState, event: StepReduced) -> RunState:
    own = state.all_reduce
    if event.step != own.step and own.rounds:
        count = own.rounded_steps.get(own.bits, 0) + event.steps
        own = replace(own, rounded_steps=own.rounded_steps | {own.bits: count})
    own = replace(own, step=event.step, covered_steps=event.steps, all_reduces=event.all_reduces)
    own = replace(own, late_sums=0 if event.was_early else own.late_sums + 1)
    # A step with several backward passes has several all-reduces, but lacks its samples only once.
    if event.fraction == 1 or event.step == own.short_step:
        return replace(state, all_reduce=own)
    sharing = replace(state.sharing, missed=state.sharing.missed + max(0.0, 1 - event.fraction) * event.steps)
    state = replace(state, sharing=sharing, all_reduce=replace(own, short_step=event.step))
    return apply(state, DeviationFound(because(Cause.INCOMPLETE_STEP, event.step, event.fraction)))
