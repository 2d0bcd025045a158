"""Makes the default of ``stretto join`` change its mode at fixed steps, whatever the clock says.

``python -m support.changing_link`` is such a ``stretto``.
"""

import runpy
import sys

from stretto.cli import main
from stretto.joined import launcher
from stretto.joined.machine import driver
from stretto.joined.machine.transfers import Transfers
from stretto.joined.protocol.policy import choice
from stretto.joined.protocol.policy.values import LOCAL_STEPS, Candidate, DivisionDecision
from stretto.joined.protocol.run_state import Cadence
from stretto.joined.protocol.sync import all_reduce, cadence

CADENCES = Cadence(4), Cadence(4, 4), Cadence(16), Cadence(16, 8)
"""Only a round can end local steps. By the clock, the first one may come after a short training is over."""


def fail_and_recover(patch=setattr, rounds=CADENCES[0]):
    """A machine process then begins with 8 bits, has 4 after its first round and local steps after its second."""
    bits = iter([8, 4, LOCAL_STEPS])
    patch(choice, "choose", lambda _, allowed, __: DivisionDecision(candidate=Candidate(allowed.way, next(bits, 4))))
    patch(driver, "Transfers", lambda group, memory, is_local: Transfers(group, memory, is_local=False))
    patch(
        cadence, "choose", lambda *_, fragments, **__: Cadence(rounds.interval) if fragments % rounds.parts else rounds
    )
    patch(all_reduce, "MIN_INTERVAL", 2)


if __name__ == "__main__":
    if sys.argv[1] == "join":
        launcher.MACHINE_MODULE = "support.changing_link"
        main(sys.argv[1:])
    else:
        fail_and_recover()
        runpy.run_module(launcher.MACHINE_MODULE, run_name="__main__")
