"""Whether the machines sum their gradients, and what that means for the rounds and for the result.

While they do, all scripts have the same weights after each step. A round only saves these weights, repairs what unlike
processors have rounded differently, and lets other scripts in.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterable, Mapping, Sequence
from statistics import fmean, median
from typing import Final

from msgspec.structs import replace

from stretto.hooks.shared.recipes import SLICES
from stretto.joined.protocol.plan import Plan
from stretto.joined.protocol.run_state import Record, RunState
from stretto.joined.protocol.sharing import Timing

TOLERATED: Final = 1.1
"""The time of a step with a sum, relative to a local step."""
CLEARLY_SLOWER: Final = 1.5
"""The same for a probe, and for the first few timings."""
_TIMINGS, _FEW_TIMINGS = 15, 3
_DRIFT: Final = 0.001
"""Updates whose norms differ by this part are not just rounded differently."""


def with_flaw(state: RunState, flaw: str, *, are_apart: bool = False) -> RunState:
    sums = state.sums
    return replace(state, sums=replace(sums, flaw=sums.flaw or flaw, are_apart=sums.are_apart or are_apart))


def with_obstacle(state: RunState, obstacle: str) -> RunState:
    return replace(state, sums=replace(state.sums, obstacle=state.sums.obstacle or obstacle))


def describe_cost(ratio: float) -> str:
    return f"summing the gradients would make a step take {ratio:.3g} times as long"


def add_timing(state: RunState, timing: Timing, record: Record) -> RunState:
    """The default strategy changes to local steps if these are clearly faster."""
    timings = (*(x for x in state.sums.timings if x.computing.keys() == timing.computing.keys()), timing)[-_TIMINGS:]
    state = replace(state, sums=replace(state.sums, timings=timings))
    if record.options.strategy is not None or len(timing.computing) < 2 or len(timings) < _FEW_TIMINGS:
        return state
    ratio, recent = _compare(timings), min(_compare([x]) for x in timings[-_FEW_TIMINGS:])
    if recent > CLEARLY_SLOWER:
        return with_obstacle(state, describe_cost(recent))
    return with_obstacle(state, describe_cost(ratio)) if len(timings) == _TIMINGS and ratio > TOLERATED else state


def _compare(timings: Sequence[Timing]) -> float:
    """With local steps, a machine that is slow in one step can be quick in the next. An evaluation does not count."""
    usual = sorted(timings, key=lambda x: max(x.computing.values()))[: -(len(timings) // 5) or None]
    summed = fmean(max(x.computing.values()) for x in usual) + median(x.exchange for x in timings)
    local = max(fmean(x.computing[machine] for x in usual) for machine in usual[0].computing)
    return summed / max(local, 1e-6)


def make_exact(plan: Plan, tensors: Iterable[str]) -> Plan:
    """Return the plan of a round that takes the uncompressed mean of weights that are equal, or nearly."""
    state, names = plan.state, frozenset(tensors)
    if any(one.report.hides_gradients for one in plan.training):
        state = with_obstacle(state, "the optimizer's gradients cannot be reached")
    if plan.admitted and not plan.weights:
        state = with_flaw(state, "all scripts that had the latest optimizer state were lost", are_apart=True)
    for one in (one for one in plan.training if one.machine in plan.weights):
        has_other_rates = state.of(one.machine).follows_rates
        state = with_flaw(state, "the scripts chose different learning rates" if has_other_rates else one.report.flaw)
    if state.sharing.is_rough:
        state = with_flaw(state, "the scripts were not always at the same place in the data")
    if state.sums.obstacle:
        state = replace(state, sums=replace(state.sums, until=state.position if state.sums.timings else 0))
    written = dict.fromkeys(plan.weights, names)
    return dataclasses.replace(plan, state=state, written=written, is_exact=True, is_full=True, has_outer_step=False)


def check_drift(plan: Plan, norms: Mapping[int, float]) -> Plan:
    """The mean repairs the weights. After a real difference, the optimizers must be made equal too."""
    finite = [norm for norm in norms.values() if math.isfinite(norm)]
    if not finite or (len(finite) == len(norms) and min(finite) >= (1 - _DRIFT) * max(finite)):
        return plan
    flaw = f"the machines' weights had drifted apart by step {plan.state.position:,}, and were averaged"
    return dataclasses.replace(plan, state=with_flaw(plan.state, flaw, are_apart=True))


def describe_start(state: RunState, record: Record) -> str:
    if state.sums_gradients(record):
        limit = "" if record.options.strategy else ", as long as the link is fast enough"
        slices = " apart from that" if record.division == SLICES else ""
        return f"they sum their gradients in each step, which{slices} trains the model of one machine{limit}"
    why = f", since {state.sums.obstacle}" if state.sums.obstacle else ""
    return f"they make local steps between exchanges, so the model will differ from that of one machine{why}"


def describe_result(state: RunState, record: Record) -> str:
    if not state.sums_gradients(record):
        after = f" after step {state.sums.until:,}" if state.sums.until else ""
        return f"they made local steps{after}, so the model differs from that of one machine"
    if flaw := state.sums.flaw or (state.sharing.missed and "the updates of some steps were lost or not finite"):
        return f"they summed their gradients, but the model is not quite that of one machine: {flaw}"
    slices = ", what slices change" if record.division == SLICES else ""
    return (
        "they summed their gradients in each step, so the model is that of one machine, apart from rounding"
        f"{slices}, running statistics and random numbers"
    )
