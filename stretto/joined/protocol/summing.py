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
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.sharing import Timing

TOLERATED: Final = 1.1
"""The time of a step with a sum, relative to a local step."""
CLEARLY_SLOWER: Final = 1.5
"""The same for a probe, and for the first few timings."""
_TIMINGS, _FEW_TIMINGS = 15, 3
_DRIFT: Final = 0.001
"""Updates whose norms differ by this part are not just rounded differently."""


def with_flaw(state: RunState, deviation: str, *, optimizers_differ: bool = False) -> RunState:
    all_reduce = state.all_reduce
    return replace(
        state,
        all_reduce=replace(
            all_reduce,
            deviation=all_reduce.deviation or deviation,
            optimizers_differ=all_reduce.optimizers_differ or optimizers_differ,
        ),
    )


def with_obstacle(state: RunState, obstacle: str) -> RunState:
    return replace(state, all_reduce=replace(state.all_reduce, obstacle=state.all_reduce.obstacle or obstacle))


def describe_cost(ratio: float) -> str:
    return f"summing the gradients would make a step take {ratio:.3g} times as long"


def add_timing(state: RunState, timing: Timing, config: RunConfig) -> RunState:
    """The default strategy changes to local steps if these are clearly faster."""
    timings = (*(x for x in state.all_reduce.timings if x.computing.keys() == timing.computing.keys()), timing)[
        -_TIMINGS:
    ]
    state = replace(state, all_reduce=replace(state.all_reduce, timings=timings))
    if config.options.strategy is not None or len(timing.computing) < 2 or len(timings) < _FEW_TIMINGS:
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
    if any(one.report.hides_gradients for one in plan.participants):
        state = with_obstacle(state, "the optimizer's gradients cannot be reached")
    if plan.admitted and not plan.weights:
        state = with_flaw(state, "all scripts that had the latest optimizer state were lost", optimizers_differ=True)
    for one in (one for one in plan.participants if one.machine in plan.weights):
        has_other_rates = state.of(one.machine).follows_rates
        state = with_flaw(
            state, "the scripts chose different learning rates" if has_other_rates else one.report.deviation
        )
    if state.sharing.had_other_data:
        state = with_flaw(state, "the scripts were not always at the same place in the data")
    if state.all_reduce.obstacle:
        state = replace(
            state, all_reduce=replace(state.all_reduce, until=state.global_step if state.all_reduce.timings else 0)
        )
    written = dict.fromkeys(plan.weights, names)
    return dataclasses.replace(plan, state=state, written=written, is_exact=True, is_full=True, has_outer_step=False)


def check_drift(plan: Plan, norms: Mapping[int, float]) -> Plan:
    """The mean repairs the weights. After a real difference, the optimizers must be made equal too."""
    finite = [norm for norm in norms.values() if math.isfinite(norm)]
    if not finite or (len(finite) == len(norms) and min(finite) >= (1 - _DRIFT) * max(finite)):
        return plan
    deviation = f"the machines' weights had drifted apart by step {plan.state.global_step:,}, and were averaged"
    return dataclasses.replace(plan, state=with_flaw(plan.state, deviation, optimizers_differ=True))


def describe_start(state: RunState, config: RunConfig) -> str:
    if state.all_reduces(config):
        limit = "" if config.options.strategy else ", as long as the link is fast enough"
        slices = " apart from that" if config.division == SLICES else ""
        return f"they sum their gradients in each step, which{slices} trains the model of one machine{limit}"
    why = f", since {state.all_reduce.obstacle}" if state.all_reduce.obstacle else ""
    return f"they make local steps between exchanges, so the model will differ from that of one machine{why}"


def describe_result(state: RunState, config: RunConfig) -> str:
    if not state.all_reduces(config):
        after = f" after step {state.all_reduce.until:,}" if state.all_reduce.until else ""
        return f"they made local steps{after}, so the model differs from that of one machine"
    if deviation := state.all_reduce.deviation or (
        state.sharing.missed and "the updates of some steps were lost or not finite"
    ):
        return f"they summed their gradients, but the model is not quite that of one machine: {deviation}"
    slices = ", what slices change" if config.division == SLICES else ""
    return (
        "they summed their gradients in each step, so the model is that of one machine, apart from rounding"
        f"{slices}, running statistics and random numbers"
    )
