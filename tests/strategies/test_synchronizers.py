"""What all synchronizers have in common."""

from __future__ import annotations

from stretto.parameter_server.training.synchronizer import ParameterServerSynchronizer
from stretto.training.gradients.delayed import DelayedGradientSynchronizer
from stretto.training.local.synchronizer import LocalTrainingSynchronizer


def test_the_names_of_synchronizers_in_checkpoints_never_change() -> None:
    """Another name would drop the momentum of the outer optimizer when a run resumes."""
    names = [
        synchronizer.stored_as
        for synchronizer in (LocalTrainingSynchronizer, DelayedGradientSynchronizer, ParameterServerSynchronizer)
    ]
    assert names == ["Loose", "Delayed", "Pushing"]
