"""The rule for a database beside other machines, where nobody rewinds it: a script must not add its rows twice."""

from __future__ import annotations

import os
from typing import Any, Final

from ..files.database_watch import DatabaseWatch
from ..intercept import points
from ..intercept.patch import Function, assigned
from ..script.history.verdict import Verdict
from ..shared.features import Feature
from ..step.controller import StepController

_REPEATED_ROWS: Final = "it adds its rows to {!r} a second time. Move that database away before a restart"


def check_rows(databases: DatabaseWatch, controller: StepController, verdict: Verdict) -> None:
    """Call it after each update."""
    if (path := databases.extended) and not controller.orders.may_save:
        databases.extended = None
        verdict.fail(_REPEATED_ROWS.format(os.path.relpath(path)))


def keep_checking_rows(databases: DatabaseWatch, controller: StepController, verdict: Verdict) -> None:
    """Set the handlers of a rank that never trains alone, and so has no other part of this package."""

    def load(proceed: Function, iterator: Any) -> Any:
        with assigned(databases.watch, "is_loading", True):
            return proceed(iterator)

    def after_update() -> None:
        databases.watch.step = controller.counter.global_step
        check_rows(databases, controller, verdict)

    points.NEXT_BATCH.set(Feature.RESUME, load)
    points.AFTER_SYNC.set(Feature.RESUME, after_update)
