"""The last lines of a run: which machine has the final model, and what that model lacks."""

from __future__ import annotations

from collections.abc import Sequence

from stretto.joined.protocol.attendance import find_final, reach
from stretto.joined.protocol.ledger import Shard
from stretto.joined.protocol.run_state import ReplicaProgress, RunConfig, RunState
from stretto.joined.protocol.status import Status


def find_holders(statuses: Sequence[Status], final: Status) -> list[Status]:
    """Return the machines whose scripts have ended with the final model, beginning with ``final``."""
    return [final, *(status for status in statuses if status is not final and 0 != status.checksum == final.checksum)]


def describe_end(statuses: Sequence[Status], state: RunState, config: RunConfig) -> list[str]:
    machines, has_own_data = config.machines, config.options.data == "own"
    final = find_final(statuses, state)
    if final is None or final.machine is None:
        return [f"no script has finished; the furthest one made {_steps(state.global_step)}"]
    by_machine = {status.machine: status for status in statuses}
    included = (final.state_of_script or state).replicas
    lines = [f"the result is that of machine {final.name}, whose command has run in {final.folder}"]
    for machine in () if config.shares_steps else range(machines):  # (the tally of shared steps has the rest)
        status, own = by_machine.get(machine), included.get(machine, ReplicaProgress())
        finished = status if status is not None and status.state == "finished" else None
        if finished is None and state.data.first is not None:
            continue  # (steps do not say how far a restarted script is in its share; the tally does)
        end = round(reach(final, state) * own.pace) if finished is None else finished.global_step
        dropped = 0 if _has_restarted(state.data.shards.get(machine, Shard())) else own.dropped
        if missing := dropped + (0 if machine == final.machine else max(0, end - own.reached)):
            lines.append(
                f"the final model lacks {_steps(missing)} on the data of machine {machine}"
                if finished is not None
                else f"the final model lacks about {_steps(missing)} on the data of machine {machine}, which "
                f"failed or lagged{', and more if its data is larger' if has_own_data else ''}"
            )
    ended = [by_machine[m] for m in range(machines) if m in by_machine and by_machine[m].state == "finished"]
    holders = [status for status in ended if status in find_holders(statuses, final)]
    others = [status for status in ended if status not in holders]
    is_unnamed = config.options.last_step is None and state.data.first is None and not final.has_shared_weights
    if others or (is_unnamed and len(holders) < machines and not state.all_reduces(config)):
        lines.append(_explain(final, others, config.options.last_step))
    if reach(final, state) < state.global_step and final.machine != state.leader:
        lines.append(f"a script that failed had come further, to step {state.global_step:,}")
    shard = (final.state_of_script or state).data.shards.get(final.machine)
    if shard is not None and shard.mark is not None and shard.reader.mark < shard.mark:
        lines.append(
            "the training may be incomplete: the restarted script has ended before it came to new data, as by early "
            "stopping. To avoid that, let it save checkpoints and resume from them"
        )
    if len(holders) == machines:
        where = (
            "each" if all(status.global_step == final.global_step for status in holders) else f"machine {final.machine}"
        )
        return [f"all machines have the final model, after {_steps(final.global_step)} on {where}", *lines]
    only = "only " if all(status.checksum for status in ended) else ""
    return [f"{only}{_have(holders)} the final model, after {_steps(final.global_step)}", *lines]


def _has_restarted(shard: Shard) -> bool:
    """Then only the tally knows which dropped steps were made again."""
    return shard.reader.trained < shard.trained + shard.missed + shard.repeated


def _explain(final: Status, others: Sequence[Status], last_step: int | None) -> str:
    """Say why these finished scripts are not known to have the final model."""
    if not final.has_shared_weights and last_step is None:
        return f"to exchange weights in the last step, name it: --steps {final.global_step}"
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
