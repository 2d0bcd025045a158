"""Tells the user what the machines do, and what deserves a look. Nothing here changes a run."""

from __future__ import annotations

import dataclasses
import shlex
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final

from stretto.core.user_messages import Detail, UserMessage
from stretto.hooks.messages.data import DataState
from stretto.hooks.messages.leader import RETRY, Decision
from stretto.hooks.settings import ALLREDUCE_BY_BITS
from stretto.hooks.shared.division_choice import choose
from stretto.hooks.shared.reasons import Cause, Reason, because
from stretto.hooks.shared.shortcuts import SLICING
from stretto.joined.protocol import attendance, rates
from stretto.joined.protocol.attendance import is_current
from stretto.joined.protocol.divisions import can_share_steps, division_of
from stretto.joined.protocol.machine_use import MachineUse
from stretto.joined.protocol.plan import Plan
from stretto.joined.protocol.reporting import choices
from stretto.joined.protocol.reporting.advice import advise_shares
from stretto.joined.protocol.reporting.first_lines import describe_start, find_first_deviation
from stretto.joined.protocol.reporting.reasons import explain, since
from stretto.joined.protocol.reporting.sync_modes import describe_sync_mode
from stretto.joined.protocol.run_state import MIN_INTERVAL, RunConfig, RunState
from stretto.joined.protocol.status import Participant, Status

_FIRST_NOTICE_SECONDS: Final = 120.0
# A machine is slow if it takes this many times as long as another one, for this number of steps in a row.
_SLOW_FACTOR: Final = 1.5
_SLOW_STEPS: Final = 3 * MIN_INTERVAL
_TAKEN_OVER: Final = "The others take over its part of each step"
_VACANT_SHARD: Final = (
    "Its shard of the data is not trained until it returns or is replaced: by stretto add HOST under --hosts, or else "
    "with the invitation"
)
_SHARING_ANYWAY: Final = "--divide steps uses all machines anyway"


class Notices:
    """The lines that a run prints between its start and its end. ``say`` shows a line."""

    def __init__(self, say: Callable[[UserMessage | str], None]) -> None:
        self._say = say
        self._next_notice = _FIRST_NOTICE_SECONDS
        self._slow_steps: dict[int, int] = {}
        self._said: set[object] = set()
        self._modes: set[tuple[int, int | None]] = set()
        self._is_resumed = False
        self._has_peaked = False
        self._first_deviation: Reason | None = None
        self._start: tuple[Sequence[Participant], int] | None = None
        """The first reports and the number of weights, until the machines are known to share their steps."""
        self._use = MachineUse()
        self._has_named_trainer = False
        self._has_named_turns = False
        self._has_named_quantization = False
        self._present: dict[int, Status] | None = None
        self._spares: dict[int, Status] = {}
        self._returning: set[int] = set()
        """The machines that are back with a running script. That they get the weights is part of the same event."""

    def on_cut_off(self, label: int) -> None:
        """Call this when this machine is no member. When it is one again, it says that it is back."""
        if self._present is not None:
            self._present = {machine: s for machine, s in self._present.items() if s.label != label}

    def on_statuses(
        self, statuses: Sequence[Status], stalled: Sequence[Status], state: RunState, config: RunConfig
    ) -> None:
        """Say which shards of the data have lost their machine or their script, and which have got a machine."""
        before = self._present
        self._present = {s.machine: s for s in statuses if s.machine is not None}
        self._name_spares(statuses)
        if before is None:
            return
        self._name_changes(before, self._present, state, config)
        for status in stalled:
            self._say(
                f"the script of machine {status.name} has been stalled for {status.quiet_seconds:.0f} s, so the others "
                f"go on without it. It may return until {attendance.LAST_PATIENCE_SECONDS:g} s after their end"
            )
        for warning in division_of(config).list_warnings(state, statuses):
            self._say_once(warning)

    def _name_changes(
        self, before: Mapping[int, Status], now: Mapping[int, Status], state: RunState, config: RunConfig
    ) -> None:
        consequence = _TAKEN_OVER if division_of(config).reassigns_work else _VACANT_SHARD
        if state.use.trainer is not None:
            consequence = "It was a spare"
        elif state.sharing.has_turns:
            consequence = "The others take over its turns"
        for machine in before.keys() - now.keys() - {state.use.trainer}:
            self._say(f"machine {before[machine].name} has left the run or is lost. {consequence}")
        for machine in before.keys() & now.keys():
            if (lost := before[machine]).label != (spare := now[machine]).label:
                self._say(f"machine {lost.name} has left the run or is lost. A spare takes over as {spare.name}")
        for machine in now.keys() - before.keys():
            is_back = now[machine].state not in ("starting", "spare")
            self._returning |= {machine} if is_back else set()
            role = " as a spare" * (now[machine].state == "spare" and config.may_train_alone)
            self._say(f"machine {now[machine].name} {'is back' if is_back else 'has joined the run'}{role}")
        self._returning &= {machine for machine, status in now.items() if status.state != "starting"}

    def _name_spares(self, statuses: Sequence[Status]) -> None:
        before = self._spares
        self._spares = {s.label: s for s in statuses if s.machine is None}
        for label in before.keys() - {s.label for s in statuses}:
            self._say(f"the spare {before[label].host} has left the run or is lost")
        for label in self._spares.keys() - before.keys():
            self._say(f"{self._spares[label].host} has joined the run as a spare")

    def on_waiting(self, awaited: Sequence[Status]) -> None:
        """Call this while other scripts have finished, or wait in an optimizer step for those of these machines."""
        last = max(awaited, key=lambda status: status.quiet_seconds)
        if last.quiet_seconds > self._next_notice:
            self._next_notice = 2 * last.quiet_seconds
            self._say(f"the others wait for machine {last.name}, which has been stalled for {last.quiet_seconds:.0f} s")

    def on_decision(self, decision: Decision, callers: Collection[int]) -> None:
        if decision.action == RETRY:
            self._say(
                f"machine {self._name(min(callers))} is out of memory with the batch size {decision.batch_size}, so "
                "all scripts begin their training again"
            )

    def on_only_trainer(self, machine: int, reason: Reason) -> None:
        self._has_named_trainer = True
        self._say(
            f"machine {self._name(machine)} trains alone{since(reason)}. Its script starts again, and the others are "
            "spares; --divide epochs uses all machines, but trains another model"
        )

    def on_discarded_steps(self, machine: int, reason: Reason) -> None:
        self._has_named_trainer = True
        self._say(
            f"machine {machine} begins the training again alone, and the others are spares: {explain(reason)}. "
            + _SHARING_ANYWAY
        )

    def on_different_weights(self, source: int) -> None:
        self._say(f"the scripts begin with different weights; all get those of machine {self._name(source)}")

    def on_resume(self, step: int, *, is_alone: bool = False) -> None:
        """A script that trains alone says so when it has replayed."""
        self._is_resumed = True
        line = f"the run continues from its saved state, after step {step:,}"
        self._say(Detail(line) if is_alone else line)

    def on_start(self, plan: Plan, config: RunConfig, weights: int) -> None:
        if SLICING in config.disabled_shortcuts:
            return  # The line about the new start has said how the machines train.
        self._start = plan.participants, weights
        if plan.state.use.trainer is not None or _has_divided(plan.state, config):
            self._say_start(plan, config)

    def _say_start(self, plan: Plan, config: RunConfig) -> None:
        if self._start is None:
            return
        participants, weights = self._start
        self._start = None
        plan = dataclasses.replace(plan, participants=participants)
        for line in describe_start(plan, config, weights):
            self._say(line)
        self._first_deviation = find_first_deviation(plan, config)
        if self._first_deviation is not None:
            self._said.add(self._first_deviation.cause)

    def is_news(self, deviation: Reason | None) -> bool:
        """Return whether the last lines must name it. A line in the middle of a long output is easily missed."""
        return deviation not in (None, self._first_deviation)

    def _name(self, machine: int | None) -> str:
        return next((s.name for s in (self._present or {}).values() if s.machine == machine), str(machine))

    def on_cheap_outer_step(self) -> None:
        self._say_once(
            "the CPU is too slow for the best outer step, so a cheaper one is used; --exchange-gpu avoids that"
        )

    def on_missing_optimizer_state(self, machines: Collection[int]) -> None:
        for machine in sorted(machines):
            self._say_once(
                f"machine {self._name(machine)} keeps its own optimizer state, since a copy would take too long"
            )

    def on_state(self, state: RunState, config: RunConfig) -> None:
        """Say how the sync mode has changed. Before the first round, the division may still change too."""
        if state.round and state.all_reduce.until is None:
            if state.sharing.turns_since:  # The model is known to differ, and the last lines count missed samples.
                self._said |= {Cause.INCOMPLETE_STEP, Cause.SLICED_BATCH_NORM, Cause.SAVED, Cause.SAVED_FAULT}
            self._name_deviation(state.all_reduce.deviation, config)
            if state.round == 1:
                self._first_deviation = state.all_reduce.deviation or self._first_deviation
        if bits := state.all_reduce.check.refused:
            self._say_once(
                f"{bits} bits would be faster, but their error is not small beside the noise of the batches, so the "
                f"run avoids them for now (--strategy {shlex.quote(ALLREDUCE_BY_BITS[bits])} would use them)"
            )
        is_shared = state.use.trainer is None and state.use.chosen is None and self._start is None
        if state.round and division_of(config).allows_all_reduce and state.all_reduce.bits and is_shared:
            self._name_mode(state, config)
        if state.cadence.is_short and config.options.lr_factor is None:
            self._say_once(
                f"during local SGD with an interval of {state.cadence.interval}, Adam and its relatives get a "
                "higher learning rate, since a mean is shorter than its parts (--divide steps --lr-factor 1 keeps it)"
            )

    def _name_mode(self, state: RunState, config: RunConfig) -> None:
        """Name each number of bits once between two phases of local steps. The first quantization is no detail."""
        own = state.all_reduce
        mode = own.returns, own.bits if own.until is None else None
        if config.keeps_training and own.rounds and own.bits not in own.rounded_steps:  # The check is yet to come.
            self._modes.add((own.returns, 0))
            return
        is_chosen = own.until is None and config.options.gradient_bits is None
        begins_quantization = is_chosen and own.rounds and not self._has_named_quantization
        self._has_named_quantization |= begins_quantization
        if begins_quantization or ((self._modes or self._is_resumed) and mode not in self._modes):
            line = f"from step {max(own.step, state.global_step + 1):,} on, {describe_sync_mode(state, config)}"
            changes_only_bits = own.until is None and any(returns == own.returns for returns, _ in self._modes)
            self._say(Detail(line) if changes_only_bits and not begins_quantization else line)
        self._modes.add(mode)

    def _name_deviation(self, reason: Reason | None, config: RunConfig) -> None:
        """If one machine is going to train because of it, that line names it."""
        if reason is not None and not (config.keeps_training and reason.needs_one_machine):
            verb = "may" if reason.is_doubt else "will"
            self._say_once(f"the model {verb} not be that of one machine: {explain(reason)}", key=reason.cause)

    def on_dismissal(self, machine: int, reason: Reason) -> None:
        self._say_once(f"machine {self._name(machine)} is left out, since {explain(reason)}")

    def on_round(self, before: RunState, plan: Plan, config: RunConfig, speeds: Mapping[int, float]) -> None:
        self._next_notice = _FIRST_NOTICE_SECONDS
        state = plan.state
        self._describe_use(before, plan, config)
        if state.use.trainer in plan.admitted:
            step = state.global_step
            self._say(f"the script replays its finished steps without training, and then trains on after step {step:,}")
            return
        if before.round and state.leader not in (None, before.leader):
            self._say(f"machine {self._name(state.leader)} leads from now on, so its files are the result")
        division = division_of(config)
        idle = division.find_idle(plan)
        for one in plan.participants:
            if one.machine in plan.weights:
                self._name_deviation(one.report.deviation, config)
                self._returning.discard(one.machine)
            if one.machine in self._returning:
                continue
            if one.machine in idle:
                self._describe_fast_forward(one, plan)
            else:
                self._describe_rates(one, before, plan)
        self._name_rejected(plan)
        if division.reassigns_work:
            self._describe_changes(before, state)
        else:
            self._find_slow_machines(plan, speeds)
        if division.has_shards:
            self._find_long_warm_up(before, plan)
        training = [one for one in plan.participants if one.machine not in idle]
        self._find_separate_models([one for one in training if one.report.steps > 1])

    def _describe_use(self, before: RunState, plan: Plan, config: RunConfig) -> None:
        use = plan.state.use
        may_name_turns = before.round > 0 or SLICING in config.disabled_shortcuts  # (else the first lines do)
        keeps_spares = use.decision.seconds and not (self._use.decision.seconds or use.calls_spares)  # (as on a resume)
        keeps_spares = keeps_spares and before.use.has_trained and not self._has_named_trainer
        if use.trainer is not None and (before.use.trainer is None or keeps_spares):
            data = plan.participants[0].report.data
            machines = len(self._present or ())
            harm = plan.state.find_harm(config)
            obstacle = None if use.decision.otherwise else harm or _find_obstacle(data, config)
            trainer = self._name(use.trainer)
            line = choices.describe_choice(trainer, plan.state.global_step, machines, use.decision, obstacle)
            advice = _SHARING_ANYWAY if harm else choices.advise_sharing(data, config, use.decision)
            has_advice = machines > 1 and plan.state.sharing.turns_since is None
            self._say(f"{line}. {advice}" if has_advice else line)
        elif use.calls_spares and not self._use.calls_spares:
            self._say(
                "the spares start their scripts, to take turns"
                if use.takes_turns or config.options.divide == "turns"
                else choices.describe_call(use.decision)
            )
        elif may_name_turns and plan.state.sharing.has_turns and not self._has_named_turns:
            self._start = None
            self._say(choices.describe_turns(plan.state))
        elif before.sharing.has_turns and not use.takes_turns and len(plan.weights) > 1:
            self._say(choices.describe_end_of_turns(plan.state, plan.participants))
        elif use.trainer is None and _has_divided(plan.state, config):
            self._say_start(plan, config)
        if plan.state.sharing.has_turns and (of_turns := plan.participants[0].report.data.turn_harm):
            self._say_once(f"turns may harm this run, since {of_turns}; a run without options takes none")
        if plan.state.sharing.has_paired_batches and not before.sharing.has_paired_batches:
            self._say("to measure the gradient noise for --fastest, a few updates from now on combine two batches")
        self._has_named_turns = use.takes_turns and (self._has_named_turns or plan.state.sharing.has_turns)
        self._use = use

    def _describe_rates(self, one: Participant, before: RunState, plan: Plan) -> None:
        state = plan.state
        own = state.of(one.machine)
        has_returned = one.machine not in plan.weights and not is_current(before, one.machine, one.report)
        if own.missed and has_returned:
            self._say(
                f"machine {self._name(one.machine)} has the current weights. Its script is {own.missed:,} steps "
                "behind, so it trains with the learning rates of the furthest machine"
            )
        elif not before.round and own.pace == 1 and (pair := rates.differ(one.report.rates, state.rates)):
            remedy = "all use the latter" if own.follows_rates else "check their scripts"
            self._say_once(
                f"machine {self._name(one.machine)} begins with the learning rate {pair[0]:g}, and machine "
                f"{self._name(state.leader)} with {pair[1]:g}; {remedy}",
                key=pair,
            )

    def _describe_fast_forward(self, one: Participant, plan: Plan) -> None:
        if one.machine in plan.admitted:
            work = "takes turns" if plan.state.sharing.has_turns else "shares the steps"
            line = f"machine {self._name(one.machine)} has caught up, and {work} after step {plan.state.global_step:,}"
            are_turns_ahead = (plan.state.sharing.turns_since or 0) > plan.state.global_step  # (a line says when)
            self._say(Detail(line) if are_turns_ahead else line)
        elif one.report.is_first and one.global_step < plan.state.global_step:
            text = (
                f"machine {self._name(one.machine)} fast-forwards through {plan.state.global_step - one.global_step:,} "
                "finished steps, and gets no work until it has caught up"
            )
            self._say(Detail(text))

    def _describe_changes(self, before: RunState, state: RunState) -> None:
        if state.use.chosen is not None or state.use.trainer is not None or state.use.is_undivided:
            return
        old = before.sharing.assignments[-1]
        new = state.sharing.assignments[-1]
        spares = [m for m, own in state.replicas.items() if own.round == state.round and not new.fraction_of(m)]
        spares = [machine for machine in spares if old.fraction_of(machine)]
        has_same_machines = [*map(bool, new.fractions)] == [*map(bool, old.fractions)]  # (else a line has told why)
        if new.fractions != old.fractions and (spares or has_same_machines):
            parts = " : ".join(f"{x:.0%}" for x in new.fractions)
            work = "the batches" if state.use.takes_turns else "a step"
            line = f"from step {new.start:,} on, the parts of {work} are {parts}"
            line += "".join(f"; machine {self._name(machine)} is a spare" for machine in spares)
            key = tuple(round(4 * part / max(new.fractions) + 0.49) for part in new.fractions)
            self._say_once(line if spares else Detail(line), key)

    def _find_long_warm_up(self, before: RunState, plan: Plan) -> None:
        # A plain loop does not tell its warm-up, but its rates show it.
        data = plan.participants[0].report.data
        pair = rates.differ(before.rates, plan.state.rates)
        if pair and pair[0] < pair[1] and data.is_divided and not data.recipe.steps and not self._has_peaked:
            if plan.state.global_step >= max(data.steps_per_epoch, 2 * MIN_INTERVAL) and data.steps_per_epoch:
                self._say_once(
                    "the learning rate still rises after a whole epoch. If the script warms up for a fixed number of "
                    "steps, divide that number by the number of machines, or start again with --divide steps"
                )
        elif pair:
            self._has_peaked = True

    def _name_rejected(self, plan: Plan) -> None:
        if plan.has_diverged:
            self._say_once(
                "no script has finite weights any more. The run keeps its last good weights, and the scripts go on as "
                "they would alone"
                + (". If the script trains alone, try --lr-factor 1" if plan.state.factor > 1 else ""),
                key="diverged",
            )
        for machine in () if plan.has_diverged else sorted(plan.rejected):
            self._say_once(
                f"an update of machine {self._name(machine)} is not finite, or far larger than the others. It is left "
                f"out, and that machine continues from the shared weights; check its data and its hardware"
            )

    def _find_slow_machines(self, plan: Plan, speeds: Mapping[int, float]) -> None:
        seconds = {one.machine: one.report.step_seconds * plan.state.of(one.machine).pace for one in plan.participants}
        fastest = min(seconds, key=seconds.__getitem__)
        for machine, own in seconds.items():
            factor = own / max(seconds[fastest], 1e-3)
            steps = self._slow_steps.get(machine, 0) + plan.steps if factor >= _SLOW_FACTOR else 0
            self._slow_steps[machine] = steps
            if steps < _SLOW_STEPS:
                continue
            slow = self._name(machine)
            fast = self._name(fastest)
            fact = f"machine {slow} takes {factor:.1f} times as long for its steps as machine {fast}"
            if plan.state.of(machine).speed < 1:
                self._say_once(f"{fact}, so it makes fewer", key=("slow", machine))
            elif speeds:
                self._say_once(f"{fact}, which waits for it. {advise_shares([*speeds.values()])}", key="shares")
            elif not plan.participants[0].report.data.is_divided:
                self._say_once(f"{fact}, which waits for it. Give it smaller batches", key=("slow", machine))

    def _find_separate_models(self, participants: Sequence[Participant]) -> None:
        for other in participants[1:]:
            if participants[0].report.optimizers.isdisjoint(other.report.optimizers):
                self._say_once(
                    f"machines {self._name(participants[0].machine)} and {self._name(other.machine)} train the "
                    "parameters of different optimizers, so they do not learn from each other now. That happens "
                    "if only one script creates its model anew",
                    key="separate",
                )

    def _say_once(self, text: Detail | str, key: object = None) -> None:
        if (key or text) not in self._said:
            self._said.add(key or text)
            self._say(text)


def _find_obstacle(data: DataState, config: RunConfig) -> Reason | None:
    """Return why shared steps were no candidate."""
    if SLICING in config.disabled_shortcuts and data.recipe.micro_batches == 1:
        return because(Cause.NO_SLICES)
    if not can_share_steps(config, data):
        return choose("auto", data.recipe, config.machines).obstacle
    return because(Cause.UNTIMED_BATCH_NORM) if data.has_batch_norm and not data.pass_seconds else None


def _has_divided(state: RunState, config: RunConfig) -> bool:
    """Return whether the machines have begun to divide their work as the division says."""
    use = state.use
    is_whole = use.is_undivided or use.needs_timing or use.chosen is not None
    return state.sharing.has_turns if division_of(config).has_only_turns else not is_whole
