"""All that can happen to the :class:`RunState`. Each function returns the state after one event.

Every machine applies the same events in the same order, because it derives them from the same gathered statuses.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, TypedDict, Unpack

from msgspec.structs import replace

from stretto.hooks.messages.data import Probe
from stretto.hooks.messages.gradients import AppliedSums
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
from stretto.joined.protocol.sharing import AllReduceState, PlanState, ProbedLink, QuantizationCheck, Sharing, Suspicion

_OWNER_OF_DATA: Final = "owner of the data"


class _PlainFields(TypedDict, total=False):
    """The fields whose new values change nothing else. All others have events of their own."""

    leader: int | None
    factor: float
    agreement: float
    cadence: Cadence
    delay: float
    usual_norm: float
    data: Ledger
    inputs: Comparison
    last_step: int | None
    restored_round: int
    discard_limit: int
    is_new: bool
    sharing: Sharing
    use: MachineUse


def update(state: RunState, **values: Unpack[_PlainFields]) -> RunState:
    """These values have been measured or chosen."""
    assert values.keys() <= _PlainFields.__optional_keys__
    return replace(state, **values)


def _update_all_reduce(state: RunState, **values: object) -> RunState:
    return replace(state, all_reduce=replace(state.all_reduce, **values))


# The replicas


def change_replicas(state: RunState, events: Mapping[int, ReplicaEvent]) -> RunState:
    """Each of these replicas makes a transition."""
    changed = {machine: state.of(machine).after(one) for machine, one in events.items()}
    return replace(state, replicas=state.replicas | changed)


def note_progress(state: RunState, replicas: Mapping[int, ReplicaProgress]) -> RunState:
    """These replicas have new lags, paces or counts. Their states stay."""
    assert all(own.state is state.of(machine).state for machine, own in replicas.items())
    return replace(state, replicas={**state.replicas, **replicas})


def decide(state: RunState, *decisions: Decision) -> RunState:
    for decision in decisions:
        needed = [x for x in state.decisions if x.action in (STOP, RETRY) or x.global_step >= state.global_step]
        state = replace(state, decisions=tuple(dict.fromkeys([*needed, decision])))
    return state


def keep_values(state: RunState, values: dict[str, str]) -> RunState:
    return replace(state, values=state.values | values)


def restart_commands(state: RunState) -> RunState:
    """All commands start again, and the next round is a first one. They repeat what the leader has decided."""
    fresh = RunState(
        delay=state.delay, earlier_steps=state.earlier_steps, decisions=state.decisions, values=state.values
    )
    use = state.use if state.use.trainer is not None else MachineUse()
    fresh = replace(fresh, use=use, abandoned_step=state.abandoned_step)
    if not state.has_begun:
        return fresh
    own = state.all_reduce
    all_reduce = AllReduceState(deviation=own.deviation, rounded_steps=own.rounded_steps, local_steps=own.local_steps)
    sharing = Sharing(missed=state.sharing.missed, turns_since=state.sharing.turns_since)
    return replace(fresh, steps=state.steps, sharing=sharing, all_reduce=all_reduce)


def discard_training(state: RunState) -> RunState:
    """All commands start again, and nothing of their first steps counts."""
    return RunState(delay=state.delay)


def begin_again_alone(state: RunState, machine: int, reason: Reason) -> RunState:
    """The shared steps are discarded for this reason. The new saves must count as later than theirs."""
    fresh = RunState(delay=state.delay, earlier_steps=state.earlier_steps + state.global_step)
    return choose_only_trainer(fresh, machine, reason)


def leave_training(state: RunState, *, is_abandoned: bool = False) -> RunState:
    """The machine that trains alone begins a training with other weights, or begins its training again."""
    use = MachineUse(trainer=state.use.trainer, is_undivided=True)
    earlier = state.earlier_steps + state.global_step
    return RunState(delay=state.delay, earlier_steps=earlier, abandoned_step=state.global_step * is_abandoned, use=use)


def choose_only_trainer(state: RunState, machine: int, reason: Reason) -> RunState:
    """The scripts can share nothing, for this reason. That of this machine is going to train from the first step."""
    has_own_data = reason.cause is Cause.OWN_DATA
    return choose_trainer(keep_values(state, {_OWNER_OF_DATA: str(machine)} if has_own_data else {}), machine)


def note_other_trainer(state: RunState) -> RunState:
    """Note that the model differs if each machine has its own data, and a spare has replaced the first trainer."""
    is_other = state.values.get(_OWNER_OF_DATA) not in (None, str(state.use.trainer))
    return deviate(state, because(Cause.UNEQUAL_DATA)) if is_other else state


def choose_trainer(state: RunState, machine: int) -> RunState:
    """No script runs. That of this machine is going to train alone."""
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


# The rounds


def call_full_round(state: RunState, calls: int) -> RunState:
    """A full round is needed, but not all scripts wait yet."""
    return replace(state, calls=max(state.calls, calls))


def begin_round(
    state: RunState, steps: int, global_step: int, leader: int, rates: Rates, idle: frozenset[str], has_old_rates: bool
) -> RunState:
    """``steps`` are those that the round covers. The other arguments become fields of the state."""
    state = replace(state, round=state.round + 1, steps=state.steps + steps, calls=0)
    return replace(state, global_step=global_step, leader=leader, rates=rates, idle=idle, has_old_rates=has_old_rates)


def exchange_fragments(state: RunState, fragments: range, total: int, steps: int) -> RunState:
    """A round that covers these ``steps`` has exchanged some of the model's fragments."""
    ages = [0 if fragment in fragments else age + steps for fragment, age in enumerate(state.ages_of(total))]
    intervals = state.intervals + (fragments.stop == total)
    return replace(state, ages=tuple(ages), intervals=intervals, next_fragment=fragments.stop % total)


# The data


def note_datasets(state: RunState, datasets: tuple[Probe, ...], *, are_several: bool) -> RunState:
    return replace(state, datasets=datasets, has_several_datasets=state.has_several_datasets or are_several)


def restart_count(state: RunState, sharing: Sharing) -> RunState:
    """The run counts its shared steps anew, as the furthest script does."""
    replicas = {machine: replace(own, reached=0, sent={}) for machine, own in state.replicas.items()}
    return replace(note_check(state, QuantizationCheck()), sharing=sharing, global_step=0, replicas=replicas)


# The all-reduce


def count_all_reduce(
    state: RunState, step: int, *, all_reduces: int, fraction: float, steps: int, was_early: bool
) -> RunState:
    """An all-reduce has had this ``fraction`` of the samples of so many ``steps``, each with ``all_reduces``."""
    own = _count_rounded(state.all_reduce, steps * (step != state.all_reduce.step))
    own = replace(own, step=step, covered_steps=steps, all_reduces=all_reduces)
    own = replace(own, late_sums=0 if was_early else own.late_sums + 1)
    # A step with several backward passes has several all-reduces, but lacks its samples only once.
    if fraction == 1 or step == own.short_step:
        return replace(state, all_reduce=own)
    sharing = replace(state.sharing, missed=state.sharing.missed + max(0.0, 1 - fraction) * steps)
    state = replace(state, sharing=sharing, all_reduce=replace(own, short_step=step))
    return deviate(state, because(Cause.INCOMPLETE_STEP, step, fraction))


def count_applied(state: RunState, sums: AppliedSums) -> RunState:
    """The ranks have applied ordinary all-reduces unasked."""
    own = _count_rounded(state.all_reduce, max(0, sums.step - state.all_reduce.step))
    own = replace(own, step=sums.step, covered_steps=sums.steps, late_sums=sums.late, usual_norm=sums.usual_norm)
    return replace(state, all_reduce=replace(own, plan=replace(own.plan, applied=sums.count)))


def _count_rounded(own: AllReduceState, steps: int) -> AllReduceState:
    if not (steps and own.rounds):
        return own
    return replace(own, rounded_steps=own.rounded_steps | {own.bits: own.rounded_steps.get(own.bits, 0) + steps})


def note_plan(state: RunState, plan: PlanState) -> RunState:
    return _update_all_reduce(state, plan=plan)


def note_suspects(state: RunState, suspects: dict[int, Suspicion], usual_norm: float) -> RunState:
    return _update_all_reduce(state, suspects=suspects, usual_norm=usual_norm)


def slice_unknown_loss(state: RunState) -> RunState:
    """Whether the model is that of the script alone now depends on its loss."""
    return _update_all_reduce(state, slices_unknown_loss=True)


def deviate(state: RunState, reason: Reason, *, is_grave: bool = False) -> RunState:
    """The model is no longer that of the script alone. The run keeps the first reason, unless another ``is_grave``."""
    known = state.all_reduce.deviation
    has_other_cause = known is not None and known.cause is not reason.cause
    if reason.replaces(known) or (is_grave and has_other_cause):
        return _update_all_reduce(state, deviation=reason)
    return state


def part_optimizers(state: RunState) -> RunState:
    """The replicas may have different optimizer states, as after they have trained apart."""
    return _update_all_reduce(state, optimizers_differ=True)


def unite_optimizers(state: RunState) -> RunState:
    """The active replicas have the optimizer state of one of them."""
    return _update_all_reduce(state, optimizers_differ=False)


def forget_all_reduces(state: RunState) -> RunState:
    """The scripts have all-reduced their first steps, and go on with a division that has no all-reduce."""
    return replace(state, all_reduce=AllReduceState(), use=MachineUse())


# The changes of mode


def decide_division(state: RunState, decision: DivisionDecision) -> RunState:
    takes_turns = decision.candidate.way == "turns"
    use = replace(state.use, decision=decision, takes_turns=takes_turns, needs_timing=False, is_apart=False)
    return replace(state, use=use)


def note_sizes(state: RunState, sizes: dict[int, int]) -> RunState:
    """The gradients have these bytes, by bits. The bits are then chosen anew."""
    return _update_all_reduce(state, sizes=sizes, bits=0)


def choose_bits(state: RunState, bits: int, seconds: dict[int, float]) -> RunState:
    return _update_all_reduce(state, bits=bits, seconds=seconds)


def limit_bits(state: RunState, least: int) -> RunState:
    return _update_all_reduce(state, least_bits=least, bits=max(least, state.all_reduce.bits))


def note_check(state: RunState, check: QuantizationCheck) -> RunState:
    return _update_all_reduce(state, check=check, bits=max(check.bits, state.all_reduce.bits))


def note_link(state: RunState, link: ProbedLink) -> RunState:
    return _update_all_reduce(state, link=link)


def note_obstacle(state: RunState, reason: Reason) -> RunState:
    """The next round must change to local steps."""
    return _update_all_reduce(state, obstacle=state.all_reduce.obstacle or reason)


def begin_local_steps(state: RunState) -> RunState:
    """The steps after the present one have no all-reduce."""
    own = state.all_reduce
    # Each return costs a copy of the optimizer state, so a link that keeps failing is probed ever later.
    pause = MIN_INTERVAL * 4 ** min(own.returns, 4) * state.sharing.cycle_length
    probe_step = state.global_step + pause if own.blames_link else None
    return _update_all_reduce(state, until=state.global_step if own.step else 0, probe_step=probe_step)


def clear_obstacle(state: RunState) -> RunState:
    """The link has recovered, or is not needed. The next full round must end the local steps."""
    return _update_all_reduce(state, obstacle=None, probe_step=None)


def end_local_steps(state: RunState) -> RunState:
    """The active replicas have equal weights and optimizer states, and all-reduce again."""
    own = state.all_reduce
    made = max(1, state.global_step - (own.until or state.sharing.first))
    own = replace(own, until=None, local_steps=own.local_steps + made, returns=own.returns + 1)
    return replace(state, all_reduce=own, cadence=Cadence())
