"""One machine of a run, from its start to its last lines.

1. The machine waits until its script has made its steps (:mod:`~stretto.joined.protocol.sync_points`).
2. All machines gather their statuses, and see whether the run goes on, and with whom
   (:mod:`~stretto.joined.protocol.attendance`).
3. A round takes what the machines offer (:mod:`~stretto.joined.protocol.rounds`), or the machines judge an all-reduce
   (:mod:`~stretto.joined.protocol.sync.reducer`). Ordinary ones need no machine process.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from stretto.core.user_messages import Detail, UserMessage
from stretto.errors import DataError, Disagreement, NetworkError, ScriptFailed, StrettoError, UsageError
from stretto.hooks.messages.leader import RETRY
from stretto.hooks.shared.reasons import Reason
from stretto.joined.protocol import (
    agreement,
    attendance,
    checks,
    data_checks,
    equal_inputs,
    events,
    leadership,
    resuming,
    retries,
    shares,
)
from stretto.joined.protocol.disk import Disk, Extras, Saved
from stretto.joined.protocol.divisions import division_of, for_one_machine, sync_mode_of
from stretto.joined.protocol.gathering import CutOff, gather
from stretto.joined.protocol.layout import count_weights
from stretto.joined.protocol.machine_use import MachineUse
from stretto.joined.protocol.ports import Group, Host, Script, Transfers, Weights
from stretto.joined.protocol.reporting.history import History
from stretto.joined.protocol.reporting.notices import Notices
from stretto.joined.protocol.reporting.outcome import (
    describe_fault,
    describe_incomplete_step,
    describe_tally,
    describe_untrained_shards,
    is_complete,
    warn_of_harm,
)
from stretto.joined.protocol.reporting.progress import Progress
from stretto.joined.protocol.reporting.summary import describe_end, describe_result, find_holders
from stretto.joined.protocol.reporting.sync_modes import find_deviation, summarize_model
from stretto.joined.protocol.rounds import Rounds
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.start import Start, check_same_training, ended_early
from stretto.joined.protocol.status import RUNNING, Participant, State, Status, find_participants
from stretto.joined.protocol.successors import find_successor
from stretto.joined.protocol.sync import sum_plans
from stretto.joined.protocol.sync.link_monitor import LinkMonitor
from stretto.joined.protocol.sync.reducer import GradientReducer, IncompleteStep
from stretto.joined.protocol.sync_points import SyncPoints

_STEPPING_SECONDS: Final = 10.0
"""A machine whose script takes longer for its steps tells the others that it is still there."""
_IDLE_SECONDS: Final = 1.0
"""The same interval while scripts only start or end."""
_ENDING_SECONDS: Final = 0.02
"""The same interval while its command exits, since the others may be waiting for the exit code."""
_MOST_REPEATS: Final = 3


class Machine:
    """Owns the state of the run on this machine.

    Attributes:
        is_stopping: set when a signal has asked the command to end.
    """

    def __init__(self, host: Host, group: Group, transfers: Transfers, weights: Weights, disk: Disk) -> None:
        self._disk = disk
        self._share: int | None = None
        """The number of this machine in the run, also while its command has yet to start."""
        self._host = host
        self._group = group
        self._weights = weights
        self._notices = Notices(self._say)
        self._progress = Progress(host.now, host.show, self._say)
        self._start = Start(host, group, weights, self._say)
        self._rounds = Rounds(host, group, weights, self._notices)
        self._link = LinkMonitor(host, group, transfers, lambda: weights.config)
        self._plans = sum_plans.SumPlans(transfers)
        self._reducer = GradientReducer(group, self._plans, lambda: weights.config, self._link, self._dismiss)
        self._sync_points: SyncPoints | None = None
        self._lacks_state = False
        self._informed: set[int] = set()
        """The labels of the last gather. Any other member has just joined, and waits for the state."""
        self._others_wait = True
        """Whether a round may be waiting for this machine's status."""
        self._is_awaited = False
        self._sent_bytes = 0
        self._has_asked_again = False
        """Whether the machines have repeated a gather since the last round."""
        self._saved: Saved | None = None
        """A saved run, until the scripts have shown whether they have a better checkpoint."""
        self._has_gone_back = False
        """Whether the scripts have started again for want of the optimizer state, and none has trained since."""
        self._incomplete = 0, 0
        """The furthest step that has lacked samples, and how often the run has gone back without getting further."""
        self._has_missed_retry = False
        """Whether a script waits for the first round with a batch size that another one has given up."""
        self.state = RunState()
        self.is_stopping = False

    @property
    def script(self) -> Script | None:
        """None while this machine has no place in the run."""
        sync_points = self._sync_points
        return sync_points.script if sync_points is not None else None

    def enter(self) -> None:
        """Begin or resume the run with the others, or join it."""
        try:
            if not self._group.is_member:
                raise CutOff
            if (saved := self._disk.find_saved()) is None:
                self.state = resuming.choose_trainer(self._weights.config, self._start.agree())
            else:
                self._resume(saved)
        except CutOff:
            self._join()

    def _resume(self, saved: Saved) -> None:
        self._saved = saved
        self._share = saved.machine
        if not division_of(saved.config).fast_forwards:
            self._settle_saved(loads=True)
            return
        new = self._weights.config
        if (saved.machine or 0) >= new.machines:
            self._share = None
        self._weights.publish(replace(saved.config, machines=new.machines, strategy=new.strategy, stages=[]))
        self._begin_again(saved, resuming.choose_trainer(self._weights.config, saved.state).use)

    def _begin_again(self, saved: Saved, use: MachineUse) -> None:
        self._saved = resuming.with_trainer(saved, use)
        self.state = resuming.begin_again(self._saved)

    def _settle_saved(self, *, loads: bool) -> None:
        if (saved := self._saved) is None:
            return
        self._saved = None
        self._disk.settle_saved(loads=loads)
        if loads:
            self._host.remove_mark()
            self._notices.on_resume(saved.state.global_step, is_alone=saved.state.use.trainer is not None)
            self.state = self._disk.advance(lambda: saved.state)

    def run(self) -> int | None:
        """Train until the run ends, and return the exit code; None if a signal has stopped the command.

        Raises:
            StrettoError: the machines cannot train together.
        """
        try:
            while True:
                own = self._wait()
                self._plans.revoke_unless_computing(self.state, own)
                if self.is_stopping and (self.script is None or self.script.has_exited):
                    return None
                self._host.on_script(own.state)
                try:
                    statuses = self._gather(own)
                    if self._starts_again(statuses):
                        continue
                    if attendance.is_over(statuses, self.state):
                        return self._end(statuses)
                    self._train(statuses)
                except CutOff:
                    self._join()
        except StrettoError as e:
            self._progress.fail([str(e)])
            raise
        finally:
            self._host.remove_mark()
            self._close_script()

    @property
    def _speaks(self) -> bool:
        """Where the user sees the output of all machines, the oldest one says what concerns the whole run."""
        return self._host.speaks_for_all or self._group.labels[0] == self._group.label

    def _say(self, message: UserMessage | str) -> None:
        if self._speaks:
            self._host.say(Detail(str(message)) if self.is_stopping else message)  # (a stop is no loss of machines)

    def _join(self) -> None:
        self._host.show_output(False, self._share)
        self._notices.on_cut_off(self._group.label)
        self._settle_saved(loads=False)
        if self._sync_points is not None:
            self._sync_points.forget_weights()
        self._disk.advance(RunState)  # (the weights that come belong to no state that this machine knows)
        self._weights.join()
        self.state = RunState()
        self._lacks_state = True
        self._others_wait = True
        self._has_asked_again = False

    def _close_script(self) -> None:
        if self._sync_points is not None:
            self._sync_points.withdraw()
            self._sync_points.script.close()
            self._sync_points = None

    # A new start of all commands

    def _starts_again(self, statuses: Sequence[Status]) -> bool:
        """End the commands if they must all start again, and return whether they must.

        Raises:
            StrettoError: a command has ended before the first round.
        """
        if self._leaves_training(statuses):
            return True
        if blamed := retries.find_blamed(self._weights.config, self.state, statuses):
            self._retry_without(blamed, keeps_progress=not retries.have_failed_at_once(self.state, statuses))
            return True
        if reason := retries.find_reason_to_discard(self._weights.config, self.state, statuses):
            self._begin_again_alone(reason, statuses)
            return True
        ended = [status for status in statuses if status.state in ("finished", "failed")]
        if ended and not self.state.round:
            has_passed_set_up = any(status.suspects for status in ended)
            if has_passed_set_up or not any(gather(self._group, self._host.has_files_of_first_start, bool).values()):
                raise ended_early(ended[0])
            self._say("the scripts start once more, without the files that their first start has created")
            self._close_script()
            self._host.discard_first_start(with_set_up=True)
            self.state = events.restart_commands(self.state)
            return True
        return self._replaces_trainer(statuses)

    def _leaves_training(self, statuses: Sequence[Status]) -> bool:
        """Return whether the command has begun its next training, or must begin its present one again."""
        finished = next((s.report.finished_process for s in statuses if s.report and self.state.round), "")
        reason = next(filter(None, (status.reason_to_train_again for status in statuses)), "")
        if not (finished or reason):
            return False
        if self.state.use.trainer is None:
            raise UsageError("machines that share their steps cannot begin another training; give that its own run")
        if reason:
            self._abandon_training(reason)
        self._disk.forget_training(finished)
        self._begin_reports_anew()
        self.state = events.leave_training(self.state, is_abandoned=bool(reason))
        return True

    def _abandon_training(self, reason: str) -> None:
        """A script that cannot be restored begins again, as long as it gets further each time.

        Raises:
            DataError: it has not, as under a time limit.
        """
        self._settle_saved(loads=True)
        self._close_script()
        step = self.state.global_step
        if 0 < step <= self.state.abandoned_step:
            raise DataError(
                f"the script cannot continue from step {step:,}, because {reason}. It has begun again before, and has "
                "got no further. The save stays. Correct the script and add --resume, or start anew"
            )
        advice = self._disk.keep_abandoned()
        self._say(f"the training begins again after {step:,} steps, because {reason}" + (advice and f". {advice}"))

    def _retry_without(self, shortcuts: frozenset[str], *, keeps_progress: bool) -> None:
        config = self._weights.config
        self._say(retries.describe_retry(shortcuts, keeps_progress=keeps_progress))
        self._close_script()
        self._weights.publish(replace(config, disabled_shortcuts=(*config.disabled_shortcuts, *sorted(shortcuts))))
        if keeps_progress:
            self._go_back()
        else:
            self._discard_training()
            self.state = events.discard_training(self.state)

    def _begin_again_alone(self, reason: Reason, statuses: Sequence[Status]) -> None:
        trainer = leadership.find_shown(statuses, self.state, self._weights.config).machine or 0
        self._close_script()
        self._disk.forget_training("")
        self._discard_training()
        self._weights.publish(for_one_machine(self._weights.config))
        self.state = events.begin_again_alone(self.state, trainer, reason)
        self._notices.on_discarded_steps(trainer, reason)

    def _replaces_trainer(self, statuses: Sequence[Status]) -> bool:
        """If one machine trains alone, no other script carries on after its failure. Return whether one starts."""
        if (successor := find_successor(self.state, statuses)) is None:
            return False
        self._say(successor.line)
        self._close_script()
        failed = events.update(self.state, use=replace(self.state.use, failed_at=successor.failed_at))
        self.state = events.choose_trainer(failed, successor.machine)
        self._go_back()
        return True

    def _repeat_step(self, step: int, survivor: int, statuses: Sequence[Status]) -> None:
        """Restart all scripts from the last copy of the run, because this step lacks samples.

        Raises:
            ScriptFailed: the run keeps going back without getting further.
        """
        furthest, tries = self._incomplete
        self._incomplete = (step, 1) if step > furthest else (furthest, tries + 1)
        line = describe_incomplete_step(step, statuses)
        if self._incomplete[1] > _MOST_REPEATS:
            raise ScriptFailed(
                f"{line}, and the run has gone back {tries} times without getting further. The save stays. Correct or "
                "leave out the machine that fails, and add --resume. With --divide steps, the others go on without it"
            )
        self._close_script()
        if self.state.round:
            self._say(f"{line}, so the run goes back to its last copy")
        else:
            self._say(f"{line}, so machine {survivor} begins again alone")
            self.state = events.choose_trainer(self.state, survivor)
        self._go_back()

    def _go_back(self) -> None:
        """Let all scripts start again. Between all-reduces only they had the weights, so the run resumes a copy."""
        use = self.state.use
        if self._saved is not None:
            self._begin_again(self._saved, use)
        elif not self.state.round:
            self._host.discard_first_start()
            self.state = events.restart_commands(self.state)
        elif sync_mode_of(self._weights.config, self.state).is_synchronous:
            if (saved := self._disk.find_last_copy()) is not None:
                self._begin_again(saved, use)
            elif use.trainer is not None:
                self._say("no machine has a copy of the run yet, so it begins again")
                self._disk.forget_training("")
                self._discard_training()
                self.state = events.choose_trainer(events.discard_training(self.state), use.trainer)

    def _discard_training(self) -> None:
        self._close_script()
        self._host.discard_first_start()
        self._disk.advance(RunState)
        self._disk.adopt(Extras({}, {}))
        self._begin_reports_anew()

    def _begin_reports_anew(self) -> None:
        self._notices = Notices(self._say)
        self._progress = Progress(self._host.now, self._host.show, self._say)
        self._rounds = Rounds(self._host, self._group, self._weights, self._notices)

    # The statuses

    def _wait(self) -> Status:
        sync_points = self._sync_points
        error = ""
        if sync_points is not None:
            try:
                sync_points.wait(self._patience(sync_points.script), self.state)
            except UsageError as e:
                error = f"on machine {sync_points.script.machine}, {e}"
        if self.script is None or self.script.gradients is None:
            self._sent_bytes = self._group.sent_bytes  # (asking the communicator would delay an all-reduce)
        own = Status(
            label=self._group.label,
            machine=self._share,
            state="spare" if self._share is None else "starting",
            host=self._host.name,
            lacks_state=self._lacks_state,
            is_stopping=self.is_stopping,
            incomplete=self._incomplete,
            sees_newcomer=self._group.sees_newcomer,
            wants_weights=self._disk.wants_weights,
            wants_round=self._disk.wants_round,
            error=error,
            exchange_seconds=self._rounds.exchange_seconds,
            sent=self._sent_bytes,
            cores=self._weights.cores,
            mark=self._host.mark,
            record_end=None if self._disk.record.is_full else self._disk.record.end,
        )
        return own if sync_points is None else sync_points.describe(own)

    def _patience(self, script: Script) -> float:
        """Only the machines that all others wait for take their time. The others wait in the gather."""
        if not self._informed.issuperset(self._group.labels):
            return 0.0
        own = self.state.of(script.machine)
        if own.is_behind and script.state == "stepping":
            return _IDLE_SECONDS * (self._is_awaited or not self._others_wait)
        if script.state == "stepping" and not (own.is_stalled or self._lacks_state):
            return _STEPPING_SECONDS
        if script.state in RUNNING and not self._others_wait:
            return _IDLE_SECONDS
        return _ENDING_SECONDS if script.state == "ending" else 0.0

    def _gather(self, own: Status) -> list[Status]:
        """Return the statuses of all machines, the oldest first, and follow what they say."""
        statuses = list(gather(self._group, own, Status).values())
        while any(status.lacks_state for status in statuses):
            statuses = self._share_state(statuses)
        self._informed = {status.label for status in statuses}
        check_same_training(statuses)
        self.state = sum_plans.count_applied(self.state, statuses)
        if any(status.state in ("finished", "failed") for status in statuses):
            self._settle_saved(loads=True)
        statuses = self._follow_assignment(statuses)
        self.state = attendance.observe(statuses, self.state)
        statuses = [self._reducer.decline_stray(self.state, status, self.script) for status in statuses]
        for status in statuses:
            if status.error:
                raise UsageError(status.error)
        division_of(self._weights.config).check_updates(self.state, statuses)
        self.state = agreement.measure(self.state, statuses)
        stalled = attendance.find_stalled(statuses, self.state)
        self.state = attendance.check_leader(statuses, attendance.time_out(self.state, stalled), self._weights.config)
        attendance.check_pasts(statuses, self.state)
        self.state = self._plans.review(self.state, statuses)
        self._notices.on_statuses(statuses, stalled, self.state, self._weights.config)
        self._disk.on_statuses(statuses, self.state)
        self._progress.on_statuses(statuses, self.state, self._weights.config)
        return statuses

    def _share_state(self, statuses: Sequence[Status]) -> list[Status]:
        """The oldest machine that has the state sends it. Return the statuses of the machines that are left."""
        sender = next((status.label for status in statuses if not status.lacks_state), None)
        if sender is None:
            raise NetworkError("all machines that knew how far the run is were lost; start the run again")
        config = self._weights.config
        own = []
        if sender == self._group.label:
            choices = (config.division, config.machines, config.disabled_shortcuts)
            own.append((self.state, *choices, self._progress.recall(), self._disk.extras))
        self._weights.catch_up(sender)
        found = gather(self._group, own, list[tuple[RunState, str, int, tuple[str, ...], History, Extras]])
        if sender in found:
            self.state, division, machines, disabled, history, extras = found[sender][0]
            if disabled != config.disabled_shortcuts:
                self._close_script()
                self._weights.publish(replace(self._weights.config, disabled_shortcuts=disabled))
            if division != config.division:  # The training has started again while this machine was away.
                self._discard_training()
                self._weights.publish(replace(self._weights.config, division=division, machines=machines))
            if self._lacks_state:
                self._progress.adopt(history)
                self._disk.adopt(extras)
            self._lacks_state = False
        left = [status for status in statuses if status.label in found]
        if sender not in found:
            return left
        latest = next(status.incomplete for status in left if status.label == sender)
        if latest != self._incomplete:  # The run has gone back while this machine was away.
            self._incomplete = latest
            self._close_script()
        left = [status if status.incomplete == latest else _without_script(status) for status in left]
        return [replace(status, lacks_state=False, incomplete=latest) for status in left]

    def _follow_assignment(self, statuses: Sequence[Status]) -> list[Status]:
        """Start the command if this machine has got a place in the run. Return the statuses with these places."""
        config = self._weights.config
        script = self.script
        if (count := division_of(config).count_machines(self.state, statuses)) != config.machines:
            self._weights.publish(config := replace(config, machines=count))
        assigned = shares.assign_machines(statuses, config.machines)
        machine = self._share = assigned.get(self._group.label)
        statuses = [_with_share(status, assigned.get(status.label), self.state.use) for status in statuses]
        is_shown = leadership.find_shown(statuses, self.state, config).label == self._group.label
        self._host.show_output(is_shown, machine)
        if script is not None and script.machine != machine:
            self._host.warn(f"another machine has taken the place of machine {script.machine} while it was away")
            self._close_script()
        if self.state.use.is_spare(machine):
            self._close_script()
        elif self._sync_points is None and machine is not None and not self.is_stopping:
            source = attendance.find_source(machine, statuses, self.state, config)
            if self._disk.has_output(machine, source):
                briefing = leadership.brief(machine, self.state, config)
                if self._saved is not None:
                    briefing = dataclasses.replace(briefing, history_step=self._saved.history_step)
                joins_others = self.state.round and any(s.state in ("stepping", "waiting", "ending") for s in statuses)
                values = None if joins_others else self.state.values
                started = self._host.start_script(machine, config, briefing, values)
                self._sync_points = SyncPoints(started, self._weights, self._disk)
        self._restart_if_due(statuses)
        return statuses

    def _restart_if_due(self, statuses: Sequence[Status]) -> None:
        """The command first gets the leader's files, unless their checkpoints count other data."""
        config = self._weights.config
        if (script := self.script) is not None and script.is_start_due:
            source = attendance.find_source(script.machine, statuses, self.state, config)
            if self._disk.has_output(script.machine, None if config.options.data == "own" else source):
                script.start()

    # The rounds

    def _train(self, statuses: Sequence[Status]) -> None:
        """Make an all-reduce or a round, if all scripts that it needs are waiting."""
        if sum_plans.catch_up(self.state, statuses, self.script) or self._answer(statuses):
            return
        ended = attendance.find_ended(statuses, self.state)
        waiting = find_participants([status for status in statuses if status not in ended], self.state)
        participants = division_of(self._weights.config).select(self.state, statuses, waiting)
        has_gradients = any(status.gradients for status in statuses)
        if self._must_wait(statuses, has_offers=has_gradients or bool(participants)):
            return
        if has_gradients:
            try:
                self.state = self._reducer.run(self.state, statuses, self.script)
            except IncompleteStep as e:
                self._repeat_step(e.step, e.survivor, statuses)
            self._notices.on_state(self.state, self._weights.config)
        elif participants:
            self._has_asked_again = not self._has_asked_again and self._may_have_caught_up(statuses)
            if not self._has_asked_again:
                self._make_round(statuses, participants)

    def _answer(self, statuses: Sequence[Status]) -> bool:
        """Answer the scripts' questions. Return whether any script goes on, so that the statuses are out of date."""
        ruling = leadership.rule(statuses, self.state, self._weights.config)
        for decision in set(ruling.state.decisions) - set(self.state.decisions):
            self._notices.on_decision(decision, ruling.answers.keys())
            has_reports = any(status.report for status in statuses)
            self._has_missed_retry |= decision.action == RETRY and has_reports and not self.state.round
        stops, endings = resuming.find_ends(ruling.state)
        if (stops, endings) != resuming.find_ends(self.state):
            self._disk.amend(lambda saved: events.keep_values(events.decide(saved, *stops), endings))
        self.state = ruling.state
        if (script := self.script) is not None:
            script.briefing = leadership.brief(script.machine, self.state, self._weights.config)
            if script.machine in ruling.answers:
                script.answer(ruling.answers[script.machine])
            elif script.machine in ruling.interrupted:
                script.interrupt()
        return bool(ruling.answers)

    def _must_wait(self, statuses: Sequence[Status], *, has_offers: bool) -> bool:
        """Return whether a needed script is still busy, and note who waits for whom."""
        awaited = attendance.find_awaited(statuses, self.state)
        self._is_awaited = any(status.label == self._group.label for status in awaited)
        is_starting = not self.state.round or any(status.state == "starting" for status in awaited)
        self._others_wait = (has_offers or bool(awaited)) and not is_starting
        if awaited and (has_offers or any(status.state == "finished" or status.sum_wait for status in statuses)):
            self._notices.on_waiting(awaited)
        return bool(awaited)

    def _make_round(self, statuses: Sequence[Status], participants: Sequence[Participant]) -> None:
        if self._saved is not None:
            first = participants[0]
            if resuming.must_begin_alone(self._weights.config, self._saved, self.state, participants):
                self._say(f"not all machines can continue from the latest checkpoint, so machine {first.machine} does")
                self._close_script()
                self._begin_again(self._saved, events.choose_trainer(self.state, first.machine).use)
                return
            self._settle_saved(loads=not resuming.prefers_checkpoint(self._saved, participants))
            if self.state.round:
                return  # The statuses now mean something else.
            loaded = first.global_step - first.report.steps
            self._say(f"the run continues from the script's checkpoint of step {loaded:,}")
        if self.state.round:
            if not self.state.datasets:  # The run was resumed.
                self.state = data_checks.remember_datasets(self.state, participants[:1])
            participants = [one for one in participants if self._fits(one)]
        elif not self._may_begin(statuses, participants):
            return
        elif not division_of(self._weights.config).allows_all_reduce:
            self.state = events.forget_all_reduces(self.state)
        elif self.state.use.trainer is None and all(one.report.data.is_alone for one in participants):
            self.state = events.update(self.state, use=MachineUse(is_apart=True, is_undivided=True))
        if participants:
            limit = retries.find_discard_limit(self._weights.config, self.state, participants[0])
            self.state = events.update(self.state, discard_limit=limit, is_new=retries.is_new(self.state, participants))
            self._run_round(statuses, participants)

    def _may_begin(self, statuses: Sequence[Status], participants: Sequence[Participant]) -> bool:
        """Return whether the training can begin. If not, restart it with another division or batch size, or alone."""
        reason = None if self._has_missed_retry else self._start.rule_out_division(self.state, participants)
        if reason is None and not self._has_missed_retry and self._start.check(statuses, participants, self.script):
            return True
        self._has_missed_retry = False
        self._close_script()
        self._host.discard_first_start()
        self.state = events.restart_commands(self.state)
        if reason is not None:
            self._notices.on_only_trainer(participants[0].machine, reason)
            self.state = events.choose_only_trainer(self.state, participants[0].machine, reason)
        return False

    def _run_round(self, statuses: Sequence[Status], participants: Sequence[Participant]) -> None:
        if self.script is not None:
            self.script.restart_if_failed()
            self._restart_if_due(statuses)
        are_all_new = not any(attendance.is_active(status, self.state) for status in statuses)
        if not are_all_new:
            self._has_gone_back = False
        elif self.state.sharing.assignments and not self._restore_scripts(participants):
            return
        self._disk.record.share(self._group, statuses, self.state.leader)
        resuming.share_past(self.state, self._group, self._disk, participants, self.script)
        before = data_checks.remember_datasets(events.note_other_trainer(self.state), participants)
        for one in (one for one in participants if one.report.first_steps):
            before = events.keep_values(before, one.report.first_steps)
        if division_of(self._weights.config).needs_probe(before, statuses, participants):
            before = events.update(before, delay=self._start.measure_delay())
            step = max(one.global_step for one in participants)
            before = self._link.probe(before, len(statuses), step, count_weights(self._weights.slots))
        self.state = self._disk.advance(lambda: self._rounds.run(before, statuses, participants, self._sync_points))
        if self.state.use.is_spare(self._share):
            self._close_script()
            self._disk.on_statuses(statuses, self.state)
        self._notices.on_state(self.state, self._weights.config)
        self._progress.on_round(statuses, before, self.state, self._weights.config)

    def _restore_scripts(self, participants: Sequence[Participant]) -> bool:
        """No script has the state of the last round. Return whether these have got it; otherwise all start again."""
        first = participants[0]
        is_exact = sync_mode_of(self._weights.config, self.state).is_synchronous
        has_tried = self._has_gone_back
        if is_exact and resuming.must_continue_checkpoint(self.state, self._group, first, has_gone_back=has_tried):
            self.state = events.choose_trainer(self.state, first.machine)
            self._start_again(f"machine {first.machine} has a checkpoint beyond the last copy, and continues from it")
            return False
        own = next((one for one in participants if one.machine == self._share), None)
        script = None if own is None else self.script
        self._weights.unpark()
        self.state = resuming.restore_scripts(self.state, self._group, self._disk, script, own)
        if is_exact and resuming.needs_earlier_copy(
            self.state, self._group, self._disk, first, has_gone_back=has_tried
        ):
            self._start_again(
                "the scripts lack the latest optimizer state, so they start again from the last whole copy"
            )
            return False
        return True

    def _start_again(self, line: str) -> None:
        self._has_gone_back = True
        self._say(line)
        self._close_script()
        self._go_back()

    def _may_have_caught_up(self, statuses: Sequence[Status]) -> bool:
        """A machine that nobody awaits has sent its status right after the last round, so that status is old.

        Overlapped rounds follow each other soon, and have no time for a further gather.
        """
        has_time = bool(self.state.sharing.assignments) and self.state.cadence.parts == 1
        return has_time and any(status.state in ("starting", "stepping") for status in statuses)

    def _fits(self, one: Participant) -> bool:
        problem = checks.find_misfit(one, self._weights.slots, self._weights.config.frozen)
        problem = problem or division_of(self._weights.config).find_misfit(self.state, one)
        if problem and self.script is not None and self.script.machine == one.machine:
            self._host.warn(f"{problem}. The others continue without it")
            self._give_up()
        return problem is None

    def _dismiss(self, machine: int, reason: Reason) -> None:
        self._notices.on_dismissal(machine, reason)
        if self.script is not None and self.script.machine == machine:
            self._give_up()

    def _give_up(self) -> None:
        assert self._sync_points is not None
        self._sync_points.withdraw()
        self._sync_points.script.give_up(Disagreement.exit_code)

    # The end

    def _end(self, statuses: Sequence[Status]) -> int:
        """Say what the run has produced, deliver it, and return this machine's exit code."""
        final = attendance.find_final(statuses, self.state)
        if final is not None:
            equal_inputs.check(self.state.inputs)
        lines, result = self._summarize(statuses, final)
        for line in lines:
            self._say(line)
        own = next(status for status in statuses if status.label == self._group.label)
        if own.state in RUNNING:
            self._host.say(Detail(f"the command of machine {own.name} is ended, because the run is over"))
        if final is not None:
            speaks = self._speaks  # (afterward, machines leave)
            code = self._deliver(statuses, own, final)
            if speaks:
                self._host.say(result)
            return code
        if own.state in RUNNING or attendance.has_ended_early(own, self.state):
            return ScriptFailed.exit_code
        return own.exit_code or max(status.exit_code for status in statuses) or ScriptFailed.exit_code

    def _summarize(self, statuses: Sequence[Status], final: Status | None) -> tuple[Sequence[Detail | str], str]:
        """Return the last lines, and the result, which follows when the files have been delivered."""
        config = self._weights.config
        state = attendance.compare_ends(statuses, self.state)
        tally = division_of(config).tally(statuses, state)
        account = describe_tally(tally, final, state, config)
        remarks = describe_end(statuses, state, config)
        texts = [*map(str, (account, *remarks))]
        if final is None:
            self._progress.fail(texts)
            advice = ". Once the cause is removed, --resume continues from the last save" * self._disk.can_resume
            return [Detail(account), *remarks[:-1], f"{remarks[-1]}{advice}"], ""
        included = events.update(state, data=(final.state_of_script or state).data)
        error = describe_untrained_shards(tally, statuses, final, state, config)
        if error := error or describe_fault(statuses, self.state, config):
            self._disk.note_flawed_result()
        harm = error or warn_of_harm(tally, state, config)
        speedup = self._progress.finish(statuses, included, config, texts, harm)
        has_all_data = is_complete(tally, state)
        is_news = not error and self._notices.is_news(find_deviation(state))
        verdict = summarize_model(state, config, has_all_data=has_all_data, explains=is_news)
        advice = self._progress.advice_for_speed
        lines = [Detail(account) if has_all_data else account, *remarks]
        if harm or advice:
            lines.append(harm or Detail(advice))
        return lines, describe_result(final, speedup, verdict, self._disk.locate_files(final))

    def _deliver(self, statuses: Sequence[Status], own: Status, final: Status) -> int:
        """Return the exit code. A failure of the script counts, unless the final model has all that it had trained."""
        if own.machine is not None and (speed := self._rounds.best_speeds.get(own.machine)):
            self._host.keep_speed(own.machine, self._weights.config, speed)
        self._close_script()
        is_saved = False
        with suppress(CutOff):
            is_saved = self._disk.deliver(find_holders(statuses, final), own.machine, self.state)
        if own.state != "failed":
            return 0
        lead = attendance.reach(final, self.state) - attendance.reach(own, self.state)
        if is_saved and lead >= 0:
            self._host.warn(
                f"the command of machine {own.machine} has failed with exit code {own.exit_code}, but "
                f"machine {final.name} has saved the final model"
            )
            return 0
        return 0 if lead > 0 else own.exit_code


def _with_share(status: Status, machine: int | None, use: MachineUse) -> Status:
    if machine == status.machine and not use.is_spare(machine):
        return status
    status = replace(status, report=None, gradients=None, sum_wait=None, question=None, norm=None, is_released=False)
    return replace(status, machine=machine, state="spare" if machine is None or use.is_spare(machine) else "starting")


def _without_script(status: Status) -> Status:
    state: State = "spare" if status.machine is None else "starting"
    return Status(
        label=status.label, machine=status.machine, state=state, host=status.host, record_end=status.record_end
    )
