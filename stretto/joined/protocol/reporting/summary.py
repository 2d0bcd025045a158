"""The last lines of a run: which machine has the final model, and what that model lacks."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from stretto.core.user_messages import Detail
from stretto.joined.protocol.attendance import find_final, has_ended_early, reach
from stretto.joined.protocol.divisions import division_of, sync_mode_of
from stretto.joined.protocol.ledger import Shard
from stretto.joined.protocol.reporting.advice import advise_last_step
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.status import Status


def find_holders(statuses: Sequence[Status], final: Status) -> list[Status]:
    """Return the machines whose scripts have ended with the final model, beginning with ``final``."""
    others = (status for status in statuses if status is not final and not status.has_false_past)
    return [final, *(status for status in others if 0 != status.checksum == final.checksum)]


def describe_result(final: Status, speedup: str, verdict: str, place: str) -> str:
    """Return the very last line. The ``speedup`` and the ``place`` of the files may be unknown."""
    line = f"the run has finished after {_steps(final.global_step)}" + (speedup and f", and was {speedup}")
    return ". ".join(filter(None, (line, verdict, place)))


def describe_end(statuses: Sequence[Status], state: RunState, config: RunConfig) -> list[Detail | str]:
    """Return the lines before that. If there is a final model, the first one says who has it."""
    final = find_final(statuses, state)
    if final is None:
        return [
            *_describe_failures(statuses),
            *_describe_early_stops(statuses, state),
            f"no script has finished; the furthest one made at least {_steps(state.global_step)}",
        ]
    finished = [status for status in statuses if status.state == "finished" and not status.has_false_past]
    finished.sort(key=lambda status: status.machine or 0)
    holders = [status for status in finished if status in find_holders(statuses, final)]
    others = [status for status in finished if status not in holders]
    place = f"the result is that of machine {final.name}, whose command has run in {final.folder}"
    who = _name_holders(final, holders, finished, config, is_alone=state.use.trainer is not None)
    may_differ = others or (len(holders) < config.machines and _has_unnamed_end(final, state, config))
    lines: list[Detail | str] = [who, place] if may_differ else [Detail(who), Detail(place)]
    if division_of(config).has_shards:  # The tally of shared steps says all that is missing.
        lines += _describe_lacking_steps(final, finished, state, config)
    if may_differ:
        lines.append(_explain(final, others, config))
    if reach(final, state) < state.global_step and final.machine != state.leader:
        lines.append(f"a script that failed had come further, to step {state.global_step:,}")
    return lines


def _describe_failures(statuses: Sequence[Status]) -> Iterator[str]:
    """Name the exit codes, since a script that is killed leaves no traceback."""
    failed = sorted((s for s in statuses if s.state == "failed" and s.exit_code), key=lambda s: s.machine or 0)
    for code in dict.fromkeys(status.exit_code for status in failed):
        names = [status.name for status in failed if status.exit_code == code]
        whose = "commands of machines" if len(names) > 1 else "command of machine"
        yield f"the {whose} {', '.join(names)} failed with exit code {code}"


def _describe_early_stops(statuses: Sequence[Status], state: RunState) -> Iterator[str]:
    if early := [status for status in statuses if has_ended_early(status, state)]:
        yield (
            f"the run has failed: the script of machine {early[0].name} has ended in step "
            f"{early[0].global_step:,}, before it caught up with the run, as by early stopping. Turn that off, or let "
            "the script load its own checkpoint, and add --resume"
        )


def _name_holders(
    final: Status, holders: Sequence[Status], finished: Sequence[Status], config: RunConfig, *, is_alone: bool
) -> str:
    steps = _steps(final.global_step)
    if is_alone or config.machines == 1:
        return f"machine {final.name} has the final model, after {steps}"
    if len(holders) == config.machines:
        have_same_steps = all(status.global_step == final.global_step for status in holders)
        where = "each" if have_same_steps else f"machine {final.machine}"
        return f"all machines have the final model, after {steps} on {where}"
    only = "only " if all(status.checksum for status in finished) else ""
    return f"{only}{_have(holders)} the final model, after {steps}"


def _describe_lacking_steps(
    final: Status, finished: Sequence[Status], state: RunState, config: RunConfig
) -> Iterator[str]:
    ends = {status.machine: status.global_step for status in finished}
    for machine in range(config.machines):
        if machine not in ends and state.data.first is not None:
            continue  # Steps do not say how far a restarted script is in its shard. The tally does.
        own = (final.state_of_script or state).of(machine)
        missing = 0 if _has_restarted(state.data.shards.get(machine, Shard())) else own.dropped
        if machine != final.machine:
            end = ends.get(machine, round(reach(final, state) * own.pace))
            missing += max(0, end - own.reached)
        if not missing:
            continue
        what = f"{_steps(missing)} on the data of machine {machine}"
        if machine in ends:
            yield f"the final model lacks {what}"
        else:
            more = ", and more if its data is larger" if config.options.data == "own" else ""
            yield f"the final model lacks about {what}, which failed or lagged{more}"


def _has_unnamed_end(final: Status, state: RunState, config: RunConfig) -> bool:
    """Return whether the script has ended without a last exchange, which ``--steps`` would have caused."""
    if final.has_shared_weights or sync_mode_of(config, state).is_synchronous:
        return False
    return config.options.last_step is None and state.data.first is None


def _has_restarted(shard: Shard) -> bool:
    # Then only the tally knows which dropped steps were made again.
    return shard.reader.trained < shard.trained + shard.missed + shard.repeated


def _explain(final: Status, others: Sequence[Status], config: RunConfig) -> str:
    """Say why these finished scripts are not known to have the final model."""
    last_step = config.options.last_step
    if not final.has_shared_weights and last_step is None:
        return f"to exchange weights in the last step, name it: {advise_last_step(config, final.global_step)}"
    if not final.has_shared_weights and last_step != final.global_step:
        return f"the script has ended in step {final.global_step}, not in step {last_step}, and so without an exchange"
    if not (different := [status for status in others if status.checksum and final.checksum]):
        return "the models were not compared: a script has ended by os._exit(), or has tensors that cannot be read"
    return (
        f"{_have(different)} ended with another model, as when a script ends in another step, or loads a checkpoint "
        "from inside an epoch"
    )


def _have(statuses: Sequence[Status]) -> str:
    names = ", ".join(status.name for status in statuses)
    return f"machines {names} have" if len(statuses) > 1 else f"machine {names} has"


def _steps(count: int) -> str:
    return "1 step" if count == 1 else f"{count:,} steps"
