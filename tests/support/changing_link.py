"""Makes the default of ``stretto join`` change its mode at fixed steps, whatever the clock says.

``python -m support.changing_link`` is such a ``stretto``.
"""

import runpy
import sys

from stretto.cli import main
from stretto.joined import launcher
from stretto.joined.machine.host_gradients import HostGradients
from stretto.joined.protocol import events
from stretto.joined.protocol.run_state import Cadence
from stretto.joined.protocol.sync import cadence, choosing, link_monitor

CADENCES = Cadence(4), Cadence(4, 4), Cadence(16), Cadence(16, 8)
"""Only a round can end local steps. By the clock, the first one may come after a short training is over."""


def fail_and_recover(patch=setattr, rounds=CADENCES[0]):
    """A machine process then rounds from its second all-reduce on, makes local steps after its fourth, and returns."""
    choices = iter([8, 4, choosing.LOCAL_STEPS])
    patch(link_monitor, "_review_bits", lambda *_: next(choices, 4))
    patch(HostGradients, "is_in_memory", False)
    patch(choosing, "can_return", lambda *_: True)
    patch(
        cadence, "choose", lambda *_, fragments, **__: Cadence(rounds.interval) if fragments % rounds.parts else rounds
    )
    for module in (events, link_monitor):
        patch(module, "MIN_INTERVAL", 1)


if __name__ == "__main__":
    if sys.argv[1] == "join":
        launcher.MACHINE_MODULE = "support.changing_link"
        main(sys.argv[1:])
    else:
        fail_and_recover()
        runpy.run_module(launcher.MACHINE_MODULE, run_name="__main__")
