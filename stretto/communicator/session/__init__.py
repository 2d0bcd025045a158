"""One process's part in a run: its exchange rounds, changes of members, and the state it keeps between rounds."""

from stretto.communicator.session.interfaces import MembershipHandler, SessionContext, TrainerCallbacks
from stretto.communicator.session.missed_calls import TrainerPosition
from stretto.communicator.session.rounds import ExchangeRequest, TrainerProgress
from stretto.communicator.session.session import Session
from stretto.communicator.session.step_comparison import FROZEN, StepReport
from stretto.communicator.session.views import world_of

__all__ = [
    "FROZEN",
    "ExchangeRequest",
    "MembershipHandler",
    "Session",
    "SessionContext",
    "StepReport",
    "TrainerCallbacks",
    "TrainerPosition",
    "TrainerProgress",
    "world_of",
]
