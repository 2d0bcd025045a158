"""What machines agree on before their commands start, and what they check before the first round."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Sequence
from typing import Final

from msgspec.structs import replace

from stretto.core.user_messages import Detail
from stretto.errors import DataError, Disagreement, StrettoError, UsageError
from stretto.hooks.settings import Options
from stretto.hooks.shared.first_steps import Mismatch
from stretto.hooks.shared.reasons import Cause, Reason
from stretto.joined.protocol import checks, events, frozen, shares
from stretto.joined.protocol.divisions import division_of, find_reason_for_one, for_one_machine, settle_division
from stretto.joined.protocol.gathering import gather
from stretto.joined.protocol.ports import Group, Host, Script, Weights
from stretto.joined.protocol.reporting.reasons import explain, since
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.shares import Speed
from stretto.joined.protocol.status import Participant, Status

_TIMED_GATHERS: Final = 4


class Start:
    """The agreements and checks at the start of a run. ``say`` shows a line."""

    def __init__(self, host: Host, group: Group, weights: Weights, say: Callable[[Detail | str], None]) -> None:
        self._host = host
        self._group = group
        self._weights = weights
        self._say = say
        self._speeds: list[Speed] = []
        self._reason: Reason | None = None
        """Why the division was chosen, until a line has said so."""

    def agree(self) -> RunState:
        """Adopt the options of the first machine, fix the shares, and return the first state of the run."""
        config = self._weights.config
        found = gather(self._group, (config.options, self._host.find_speed()), tuple[Options, Speed])
        options = next(iter(found.values()))[0]
        self._speeds = [found[machine][1] if machine in found else Speed() for machine in range(config.machines)]
        may_guess = options.strategy is None and options.data != "own" and options.divide in ("auto", "epochs")
        sizes, source = shares.choose_shares(self._speeds, may_guess=may_guess)
        if sizes and source:
            self._say(Detail(f"the shares of the data are {_ratio(sizes)}, by {explain(source)}"))
        is_given = any(speed.given for speed in self._speeds)
        self._weights.publish(
            replace(config, options=options, shares=sizes, has_given_shares=is_given, fills_shares=True)
        )
        return events.update(RunState(), delay=self.measure_delay())

    def measure_delay(self) -> float:
        begun = self._host.now()
        for _ in range(_TIMED_GATHERS):
            gather(self._group, 0, int)
        return statistics.median(gather(self._group, (self._host.now() - begun) / _TIMED_GATHERS, float).values())

    def rule_out_division(self, state: RunState, participants: Sequence[Participant]) -> Reason | None:
        """Return why these scripts can share nothing, so that one machine starts again alone; None if they can.

        Raises:
            Disagreement: they are different trainings, of which that machine would drop all but one.
        """
        config = self._weights.config
        obstacle = None if state.all_reduce.blames_link else state.all_reduce.obstacle
        reason = find_reason_for_one(config, settle_division(config, participants), participants, obstacle)
        if reason is None:
            return None
        checks.check_first_reports(participants)
        begun = [division_of(replace(config, division=one.report.data.division)) for one in participants]
        if reason.cause is not Cause.UNEQUAL_STEPS and not any(division.has_shards for division in begun):
            checks.check_settings(participants)  # (the length of an epoch enters the schedule)
        self._weights.publish(for_one_machine(config))
        return reason

    def check(self, statuses: Sequence[Status], participants: Sequence[Participant], script: Script | None) -> bool:
        """Return whether the training can begin. If not, the commands must start again, with another division.

        Raises:
            StrettoError: the scripts cannot train together.
        """
        if participants[0].report.has_replayed_checkpoint:
            raise DataError(
                f"the script of machine {participants[0].machine} loads a checkpoint that was written during a replay, "
                "with the weights of another step. Delete that checkpoint, or replace it with another machine's"
            )
        if not self._keeps_division(participants):
            return False
        config = self._weights.config
        first = participants[0].report
        division = division_of(config)
        if division.has_shards and _resumes_shards(participants) and not self._keeps_shares():
            return False
        checks.check_first_reports(participants)
        if not division.has_shards:  # (the length of a shard enters the schedule)
            checks.check_settings(participants)
        if warning := division.check_resume(participants):
            self._say(warning)
        if any(frozen.find_difference(first.frozen, one.report.frozen) for one in participants):
            self._say("the resumed scripts have different frozen weights. That is right only for a moving average")
        self._weights.publish(replace(config, frozen=b"" if first.has_loaded_state else first.frozen))
        if self._reason is not None and division.has_shards:
            self._say(f"the machines do not share their steps{since(self._reason)}")
        elif self._reason is not None and not division.has_only_turns and not config.disabled_shortcuts:
            self._say(Detail(f"the machines can share their steps{since(self._reason)}"))
        if script is not None:
            script.config = config
        self._host.on_training_begun(None if script is None else script.machine, statuses, config)
        return True

    def _keeps_division(self, participants: Sequence[Participant]) -> bool:
        # A script has the whole length of its loader by now, so it cannot change to divided epochs.
        choice = settle_division(self._weights.config, participants)
        shape = participants[0].report.data.recipe.shape
        self._reason = choice.reason or self._reason
        self._weights.publish(replace(self._weights.config, division=choice.division, shape=shape))
        if all(one.report.data.division == choice.division for one in participants):
            return True
        self._announce_restart()
        return False

    def _announce_restart(self) -> None:
        division = division_of(self._weights.config)
        self._say(
            f"the scripts start again, to {division.activity}{since(self._reason)}. Next time, --divide "
            f"{division.option} saves this restart"
        )
        self._reason = None

    def _keeps_shares(self) -> bool:
        # A script finds its place in the data and in its schedule by the length of its loader.
        config = self._weights.config
        former = shares.shares_of_checkpoints(self._speeds)
        is_given = any(speed.given for speed in self._speeds)
        has_other_lengths = config.fills_shares and any(speed.has_unfilled_shares for speed in self._speeds)
        if has_other_lengths:
            self._weights.publish(config := replace(config, fills_shares=False))
        if (former or ()) == config.shares or (former is None and is_given):
            if has_other_lengths:
                self._say("the scripts resume, so they start again with shares as long as those of their checkpoints")
            return not has_other_lengths
        if is_given:
            raise UsageError(
                f"the scripts resume from checkpoints of a run whose shares were {_ratio(former)}; leave --share out"
            )
        which = "equal shares. If their checkpoints are of a run with other shares, stop, and give those with --share"
        which = which if former is None else f"the former shares, which are {_ratio(former)}"
        self._say(f"the scripts resume, so they start again with {which}")
        self._weights.publish(replace(config, shares=former or ()))
        return False


def _resumes_shards(participants: Sequence[Participant]) -> bool:
    is_resumed = any(one.report.has_loaded_state or one.report.data.is_resumed_inside_epoch for one in participants)
    return is_resumed and participants[0].report.data.is_divided


def _ratio(sizes: Sequence[int] | None) -> str:
    return " : ".join(map(str, sizes)) if sizes else "equal"


def ended_early(status: Status) -> StrettoError:
    """Return the error for a command that has ended before the first round."""
    if status.exit_code:
        return CommandFailed(status.name, status.exit_code, status.label)
    return UsageError(
        f"the command of machine {status.name} ended before its second optimizer step, so nothing was trained "
        "together. stretto join needs a torch.optim.Optimizer, in a Python that gets the command's PYTHONPATH: not in "
        "a container, and not with python -I, -E or -S"
    )


def check_same_training(statuses: Sequence[Status]) -> None:
    """Raise NotTheSavedTraining if a script has found that. Some machines may not know what has changed."""
    if found := [status.mismatch for status in statuses if status.mismatch is not None]:
        raise NotTheSavedTraining(max(found, key=lambda mismatch: bool(mismatch.changed)))


class NotTheSavedTraining(Disagreement):
    """A script has not begun as it did at the first start of the run."""

    def __init__(self, mismatch: Mismatch) -> None:
        super().__init__(f"the script is not the training that the run has saved: {mismatch}")
        self.mismatch = mismatch


class CommandFailed(StrettoError):
    """A command has failed before the training began. ``code`` is its exit code, and ``label`` its agent."""

    def __init__(self, machine: str, code: int, label: int) -> None:
        super().__init__(f"the command of machine {machine} ended with exit code {code} before it had begun to train")
        self.code = code
        self.label = label
