"""Passes on SIGUSR1 and SIGUSR2, by which a scheduler warns a job of its end."""

from __future__ import annotations

import math
import signal
import threading
import time
from collections.abc import Callable
from typing import Final

from stretto.core.signals import FOR_SCRIPTS
from stretto.joined.machine.script import RunningScript
from stretto.launch.hosts.run_folder import RunFolder

_POLL_SECONDS: Final = 0.25
_SAME_SECONDS: Final = 2.0


def pass_on_warnings(folder: RunFolder, find_script: Callable[[], RunningScript | None]) -> None:
    """The launcher notes each in the run's folder. One that this process gets too was sent to the whole job."""
    received_at = dict.fromkeys(map(int, FOR_SCRIPTS), -math.inf)

    def follow() -> None:
        while True:
            number = folder.pop_warning()
            time.sleep(_POLL_SECONDS)
            if number and time.monotonic() > received_at[number] + _SAME_SECONDS and (script := find_script()):
                script.warn(number)

    for number in FOR_SCRIPTS:
        signal.signal(number, lambda got, _: received_at.update({got: time.monotonic()}))
    threading.Thread(target=follow, name="stretto warnings", daemon=True).start()
