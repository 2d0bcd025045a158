"""The rule for a database beside other machines, where nobody rewinds it: a script must not add its rows twice."""

from __future__ import annotations

import os
from typing import Final

from ..files.database_watch import DatabaseWatch
from ..script.history.verdict import Verdict
from ..step.controller import StepController

_REPEATED_ROWS: Final = "it adds its rows to {!r} a second time. Move that database away before a restart"


def check_rows(databases: DatabaseWatch, controller: StepController, verdict: Verdict) -> None:
    """Call it after each update."""
    if (path := databases.extended) and not controller.orders.may_save:
        databases.extended = None
        verdict.fail(_REPEATED_ROWS.format(os.path.relpath(path)))
