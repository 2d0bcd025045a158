"""Who continues when the machine that trains alone is lost, or its script fails. All machines compute the same."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from stretto.joined.protocol.attendance import LONG_PATIENCE_SECONDS, is_active
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.status import Status


class Succession(NamedTuple):
    """The machine whose script starts, the line that says why, and the new ``MachineUse.failed_at``."""

    machine: int
    line: str
    failed_at: int


def find_successor(state: RunState, statuses: Sequence[Status]) -> Succession | None:
    """Return None if the trainer goes on, or if its failure ends the run.

    A failure that repeats may come from the machine, such as from a broken GPU. So one spare gets a try.
    """
    use = state.use
    if use.trainer is None:
        return None
    spare = next((s for s in statuses if s.machine not in (None, use.trainer)), None)
    trainer = next((s for s in statuses if s.machine == use.trainer), None)
    if trainer is None:
        return _hand_to(spare, f"machine {use.trainer} is gone", use.failed_at)
    if trainer.state == "failed":
        if trainer.may_restart:
            line = (
                f"the command ended with exit code {trainer.exit_code} after step {trainer.global_step:,}, and starts "
                "again from the last save. If the error comes back, the run ends"
            )
            return Succession(use.trainer, line, use.failed_at)
        cause = f"the command of machine {trainer.name} has failed with exit code {trainer.exit_code}"
        step = max(trainer.global_step, state.global_step)
        return _hand_to(spare, cause, step) if step > use.failed_at else None
    if trainer.state in ("ending", "finished"):
        return None
    if trainer.quiet_seconds > LONG_PATIENCE_SECONDS and trainer.state == "stepping" and spare is not None:
        cause = f"the script of machine {trainer.name} has been stalled for {trainer.quiet_seconds:.0f} s"
        return _hand_to(spare, cause, trainer.global_step) if trainer.global_step > use.failed_at else None
    if use.has_trained and not is_active(trainer, state):  # (as when torchrun has restarted its ranks)
        line = f"the script of machine {trainer.name} has lost its weights, and starts again from the last save"
        return Succession(use.trainer, line, use.failed_at)
    return None


def _hand_to(spare: Status | None, cause: str, failed_at: int) -> Succession | None:
    if spare is None or spare.machine is None:
        return None
    return Succession(spare.machine, f"{cause}, so machine {spare.name} continues from the last copy", failed_at)
