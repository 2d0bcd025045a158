"""Says whether shared steps are exact, quantized or local, and what the other choice would cost."""

from __future__ import annotations

import shlex
from typing import Final

from stretto.hooks.settings import ALLREDUCE_BY_BITS
from stretto.hooks.shared.reasons import Cause, Reason, because
from stretto.hooks.shared.tiles import EXACT
from stretto.joined.protocol.divisions import sync_mode_of
from stretto.joined.protocol.policy.values import LEAST_BITS
from stretto.joined.protocol.reporting.reasons import explain, since
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.monitoring.overview import Fidelity

_WORTH_SAYING_SECONDS: Final = 0.05
_GRAVE: Final = (Cause.UNEQUAL_CHOICES, Cause.UNEQUAL_ENDS)
_VERDICTS: Final[dict[Fidelity, str]] = {
    "exact": "It matches single-machine training, except for float error, running statistics and random numbers",
    "rounded": "It stays close to single-machine training, with quantized gradients (--strategy allreduce is exact)",
    "unchecked": "It may differ from single-machine training",
    "deviation": "It differs from single-machine training",
    "local steps": "It differs from single-machine training",
}


def describe_sync_mode(state: RunState, config: RunConfig) -> str:
    """Describe the next steps."""
    own = state.all_reduce
    if not sync_mode_of(config, state).is_synchronous:
        line = "they make local steps between exchanges, so the model may end worse than on one machine"
        return line + since(own.obstacle) + _offer_all_reduce(state)
    when = f"once in {state.sharing.cycle_length} steps" if state.sharing.has_turns else "in each step"
    how = f"their gradients {when}, quantized to {own.bits} bits" if own.rounds else f"their exact gradients {when}"
    slices = ", apart from what slices change," if own.slices_unknown_loss else ""
    if own.local_steps or own.deviation or state.sharing.turns_since or (own.rounded_steps and not own.rounds):
        return f"they all-reduce {how}"
    if own.rounds:
        return f"they all-reduce {how}, which{slices} stays close to the model of one machine{_offer_exact(state)}"
    limit = "" if config.options.strategy else ", as long as the link is fast enough"
    return f"they all-reduce {how}, which{slices} trains the model of one machine{limit}{_offer_rounding(state)}"


def summarize_sync_mode(state: RunState, config: RunConfig) -> str:
    """Return the gist of :func:`describe_sync_mode`, as the words after "the machines"."""
    own = state.all_reduce
    if not sync_mode_of(config, state).is_synchronous:
        can_all_reduce = own.obstacle is None or own.obstacle.cause is Cause.SLOW_LINK
        remedy = f" ({_name_option(EXACT, state)} keeps it)" if can_all_reduce and not state.sharing.has_turns else ""
        return f"make local steps{since(own.obstacle)}, so the model may end worse than alone{remedy}"
    return "all-reduce the gradients"  # Quantization gets a line of its own.


def summarize_model(state: RunState, config: RunConfig, *, has_all_data: bool, explains: bool) -> str:
    """Return the gist of :func:`describe_model` as a sentence."""
    fidelity = judge_model(state, config) if has_all_data else "deviation"
    verdict = _VERDICTS[fidelity]
    if state.use.trainer is not None and state.use.is_undivided:
        verdict = verdict.partition("single-machine")[0] + "the script running alone"
    elif _may_decide_by_estimates(state) and verdict in (_VERDICTS["exact"], _VERDICTS["rounded"]):
        verdict += ", unless the loop decides by its training metrics"
        verdict += " or counts its own batches" if state.sharing.skips_batches else ""
    if fidelity != "rounded" and state.all_reduce.rounded_steps:
        verdict += ", and gradients were quantized"
    reasons = _explain_deviations(state) if explains and has_all_data else ""  # (else the line before has them)
    return f"{verdict}: {reasons}" if reasons else verdict


def _may_decide_by_estimates(state: RunState) -> bool:
    return state.sharing.has_own_loop and not state.sharing.has_whole_metrics


def _explain_deviations(state: RunState) -> str:
    found = dict.fromkeys((find_deviation(state), state.all_reduce.deviation, _find_pairs(state)))
    return "; also, ".join(explain(one) for one in found if one is not None)


def judge_model(state: RunState, config: RunConfig) -> Fidelity:
    """Return in a word what :func:`describe_model` explains."""
    own = state.all_reduce
    if own.local_steps or not sync_mode_of(config, state).is_synchronous:
        return "local steps"
    if deviation := find_deviation(state):
        return "unchecked" if deviation.is_doubt else "deviation"
    if own.slices_unknown_loss:
        return "unchecked"
    return "rounded" if own.rounded_steps else "exact"


def find_deviation(state: RunState) -> Reason | None:
    if (first := state.sharing.turns_since) is not None and first <= max(state.global_step, state.all_reduce.step):
        return because(Cause.TOOK_TURNS, first)
    lost = because(Cause.LOST_UPDATES)
    if state.sharing.missed and lost.replaces(state.all_reduce.deviation):
        return lost
    return state.all_reduce.deviation or _find_pairs(state)


def _find_pairs(state: RunState) -> Reason | None:
    return because(Cause.PAIRED_BATCHES) if state.sharing.has_paired_batches else None


def describe_model(state: RunState, config: RunConfig) -> str:
    """Describe all steps of the run."""
    own = state.all_reduce
    if state.use.trainer is not None and state.use.is_undivided and judge_model(state, config) == "exact":
        return "one machine has computed all of each step, as the script does by itself"
    differs = f"so the model differs from that of one machine{_offer_all_reduce(state)}"
    if own.local_steps:
        count = own.local_steps + (0 if own.until is None else state.global_step - own.until)
        return f"{count:,} of the steps were local steps, {differs}"
    if not sync_mode_of(config, state).is_synchronous:
        after = f" after step {own.until:,}" if own.until else ""
        return f"they made local steps{after}, {differs}"
    counts = [f"to {bits} bits in {count:,}" for bits, count in sorted(own.rounded_steps.items())]
    how = f"gradients, quantized {' and '.join(counts)} of the steps" if counts else "exact gradients in each step"
    if state.sharing.turns_since and not counts:
        how = "exact gradients"
    elif state.use.trainer is not None and not counts:
        how = "exact gradients in any steps that they shared"
    if deviation := find_deviation(state):
        degree = "is not" if deviation.cause in (*_GRAVE, Cause.TOOK_TURNS) else "is not quite"
        degree = "may not be" if deviation.is_doubt else degree
        return f"they all-reduced their {how}, but the model {degree} that of one machine: {_explain_deviations(state)}"
    offer = _offer_exact(state) if counts else _offer_rounding(state)
    if own.slices_unknown_loss:
        return (
            f"they all-reduced their {how}. Slices train the script's own model only if its loss is a mean over "
            f"independent samples, which was not checked{offer}"
        )
    if _may_decide_by_estimates(state):
        offer = f", unless the loop decides by its training loss or by samples that it counts{offer}"
    if counts:
        return f"they all-reduced their {how}, so the run is that of one machine with quantized gradients{offer}"
    return (
        f"they all-reduced their {how}, so the model is that of one machine, apart from float error, running "
        f"statistics and random numbers{offer}"
    )


def _name_option(bits: int, state: RunState) -> str:
    """Without ``--divide``, such a strategy shares the steps."""
    return f"{'--divide turns ' * state.sharing.has_turns}--strategy {shlex.quote(ALLREDUCE_BY_BITS[bits])}"


def _describe_seconds(seconds: float, state: RunState) -> str:
    seconds *= state.all_reduce.all_reduces / state.sharing.cycle_length
    return f"about {float(f'{seconds:.2g}'):g} s in each step"


def _offer_all_reduce(state: RunState) -> str:
    own = state.all_reduce
    if not own.seconds or (own.obstacle and not own.blames_link):
        return ""
    bits = EXACT if own.sizes and own.sizes[EXACT] == own.sizes[LEAST_BITS] else LEAST_BITS
    if own.local_steps and not own.obstacle:  # (the times are those of the recovered link)
        return f". {_name_option(bits, state)} avoids local steps"
    return f". {_name_option(bits, state)} avoids local steps, and costs {_describe_seconds(own.seconds[bits], state)}"


def _offer_exact(state: RunState) -> str:
    """The estimate takes all time for that of the link, also that of quantization."""
    own = state.all_reduce
    more = own.seconds[EXACT] - own.seconds[own.bits] if own.bits in own.seconds else 0.0
    cost = f", and adds up to {_describe_seconds(more, state)}" if more >= 0.001 else ""
    return f". {_name_option(EXACT, state)} is exact{cost}"


def _offer_rounding(state: RunState) -> str:
    own = state.all_reduce
    less = own.seconds[EXACT] - own.seconds[LEAST_BITS] if own.seconds else 0.0
    if less < _WORTH_SAYING_SECONDS:
        return ""
    return f". {_name_option(LEAST_BITS, state)} quantizes them, and saves up to {_describe_seconds(less, state)}"
