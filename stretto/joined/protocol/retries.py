"""When all scripts start again, because one of Stretto's shortcuts may have made them fail.

All shortcuts that were in use are disabled at once. So an error of the script's own comes back in the next start, finds
nothing left to blame, and ends the run.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

from stretto.hooks.shared.shortcuts import FLAGS
from stretto.joined.protocol.attendance import find_final, is_active
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.status import Status

EXCEPTION: Final = 1
"""The exit code of Python, and of the usual launchers, after an uncaught one."""


def find_blamed(config: RunConfig, state: RunState, statuses: Sequence[Status]) -> frozenset[str]:
    """Return the shortcuts to disable in the whole run. There are none while some script can carry on the training."""
    blamed = frozenset(one for status in statuses for one in status.suspects).difference(config.disabled_shortcuts)
    if blamed and (find_final(statuses, state) or any(is_active(status, state) for status in statuses)):
        return frozenset()
    return blamed


def list_shortcuts(shortcuts: Collection[str]) -> str:
    return " and ".join(one for one in FLAGS if one in shortcuts)


def describe_retry(blamed: Collection[str]) -> str:
    return (
        f"the scripts start again without {list_shortcuts(blamed)}, which may have caused the error above. The run "
        "keeps its progress, but may be slower. If the error comes back, it is the script's own"
    )


def describe_restart(failed: Status) -> str:
    return (
        f"the command ended with exit code {failed.exit_code} after step {failed.global_step:,}, and starts again from "
        "the last save. If the error comes back, the run ends"
    )
