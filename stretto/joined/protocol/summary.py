"""The last lines of a run: which machine has the final model, and what that model lacks."""

from __future__ import annotations

from collections.abc import Sequence

from stretto.joined.protocol.attendance import find_final, reach
from stretto.joined.protocol.run_state import Contribution, RunState
from stretto.joined.protocol.status import Status


def describe_end(statuses: Sequence[Status], state: RunState, machines: int, *, has_own_data: bool) -> list[str]:
    final = find_final(statuses, state)
    if final is None or final.machine is None:
        return [f"no script has finished; the furthest one made {_steps(state.position)}"]
    by_machine = {status.machine: status for status in statuses}
    last_round = state.machines[final.machine].round
    included = (final.state_of_script or state).machines
    lines, equal, is_unexchanged = [], [], False
    for machine in range(machines):
        status, own = by_machine.get(machine), included.get(machine, Contribution())
        finished = status if status is not None and status.state == "finished" else None
        if finished is not None and finished.has_shared_weights and state.of(machine).round == last_round:
            equal.append(machine)
        is_unexchanged |= finished is not None and not finished.has_shared_weights
        end = round(reach(final, state) * own.pace) if finished is None else finished.position
        if missing := own.dropped + (0 if machine == final.machine else max(0, end - own.reached)):
            lines.append(
                f"the final model lacks {_steps(missing)} on the data of machine {machine}"
                if finished is not None
                else f"the final model lacks about {_steps(missing)} on the data of machine {machine}, which "
                f"failed or lagged{', and more if its data is larger' if has_own_data else ''}"
            )
    if is_unexchanged:
        lines.append(f"to exchange weights in the last step, name it: --steps {final.position}")
    if reach(final, state) < state.position and final.machine != state.leader:
        lines.append(f"a script that failed had come further, to step {state.position:,}")
    holders = equal if final.machine in equal else [final.machine]
    if len(holders) == machines:
        return [f"all machines have the final model, after {_steps(final.position)} on each", *lines]
    names = ", ".join(by_machine[machine].name for machine in holders)
    who = f"machines {names} have" if len(holders) > 1 else f"machine {names} has"
    return [f"only {who} the final model, after {_steps(final.position)}", *lines]


def _steps(count: int) -> str:
    return "1 step" if count == 1 else f"{count:,} steps"
