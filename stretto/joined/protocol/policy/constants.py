"""The thresholds and the assumptions of the policy, each with its reason."""

from __future__ import annotations

from typing import Final, NamedTuple


class Margin(NamedTuple):
    """The thresholds for a change to ``begin``, and to ``stay``. Noise between the two reverses nothing."""

    begin: float
    stay: float


CLEAR_GAIN: Final = Margin(1.1, 1.01)
"""For more machines or fewer bits. It exceeds the noise of a step's time."""
BATCH_NORM_GAIN: Final = Margin(1.2, 1.01)
"""Slices change its statistics, and one machine does not undo that."""
TURNS_GAIN: Final = Margin(1.3, 1.1)
"""Turns train another model. Their gain counts in progress, and so already lacks what a larger batch wastes."""
EFFICIENCY: Final = Margin(0.75, 0.65)
"""The part of its progress that a step must keep with turns. The lost progress is never made up."""
FASTEST_GAIN: Final = Margin(1.5, 1.2)
"""Local steps may cost quality."""
LOCAL_GAIN: Final = Margin(2.5, 2.0)
"""Over turns that pay. Local steps harm a model more than larger batches do."""

LEAST_SAVED_SECONDS: Final = 60.0
"""Less justifies neither local SGD, nor quantization that the user has not asked for."""
CHANGE_SECONDS: Final = 3.0
"""Another division takes a few rounds."""
RESTART_SECONDS: Final = 20.0
"""Spares must start their scripts."""
STATE_COPIES: Final = 3
"""They then get the weights and Adam's state, which are as large as so many gradients."""
PATIENCE: Final = 0.01
"""A run first loses this part of its time so far, or a minute. So a brief jam changes nothing."""
LEAST_STEPS_LEFT: Final = 100
"""Few loops end sooner."""
FIRST_TURN: Final = 500
"""Early updates matter most, also where the gradients are noisy."""
SHORT_RUN: Final = 2000
"""A run of so few steps needs them all, whatever its noise. It gets no turns, and keeps its epochs if it can."""
LONG_RUN: Final = 100_000
"""Advice for a run of unknown length is for so many steps."""

LATENCIES: Final = 3
"""In an all-reduce: those of the way to the owner of a tile, of the way back, and of the acknowledgment."""
FIXED_SECONDS: Final = 0.01
"""What the processes of a machine need to hand over even the smallest gradient."""
CODEC_RATE: Final = 150e6
"""The bytes of 4-bit tiles that a slow CPU encodes, sums and decodes in a second."""
MEMORY_RATE: Final = 6e9
"""The bytes of all copies of ``--local`` that one of them adds up in a second."""
BACKWARD: Final = 0.5
"""The part of a micro-batch's time in which gradients can travel."""
IDLE_SECONDS: Final = 0.002
"""What a loop and its hooks need in another machine's turn."""
# For each weight, in an exchange of local steps: to write it and read it back, and for the cheapest outer step.
COPY_SECONDS: Final = 2.5e-9
OUTER_STEP_SECONDS: Final = 3e-8
QUANTIZATION_VARIANCE: Final = Margin(0.035, 0.05)
"""The most that the error may have of the variance of a batch's gradient. That costs as much as 5% fewer samples."""
MAX_QUANTIZATIONS: Final = 3
"""A plain loop with slices quantizes its sum again after each backward pass. With more passes, it needs 8 bits."""
