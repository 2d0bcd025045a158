"""What split models provide to an agent: see :class:`stretto.agent.split_models.SplitModels`."""

from __future__ import annotations

from typing import Final

from stretto.agent.split_models import SplitModels
from stretto.parallel.earlier_runs import UndividedLayers
from stretto.parallel.local_parameters import with_local_parameters
from stretto.parallel.replica.joining import join


class _SplitModels:
    join = staticmethod(join)
    with_local_parameters = staticmethod(with_local_parameters)
    undivided_layers = staticmethod(UndividedLayers)


FEATURE: Final[SplitModels] = _SplitModels()
