"""Makes the default of ``stretto join`` change its mode at fixed steps, whatever the clock says.

``python -m support.changing_link`` is such a ``stretto``.
"""

import runpy
import sys

from stretto.cli import main
from stretto.joined import launcher
from stretto.joined.protocol import events
from stretto.joined.protocol.sync import choosing, link_monitor


def fail_and_recover(patch=setattr):
    """A machine process then rounds from its second all-reduce on, makes local steps after its fourth, and returns."""
    choices = iter([8, 4, choosing.LOCAL_STEPS])
    patch(link_monitor, "_review_bits", lambda *_: next(choices, 4))
    patch(choosing, "can_return", lambda *_: True)
    for module in (events, link_monitor):
        patch(module, "MIN_INTERVAL", 1)


if __name__ == "__main__":
    if sys.argv[1] == "join":
        launcher.MACHINE_MODULE = "support.changing_link"
        main(sys.argv[1:])
    else:
        fail_and_recover()
        runpy.run_module(launcher.MACHINE_MODULE, run_name="__main__")
