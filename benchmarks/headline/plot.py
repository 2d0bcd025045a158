"""Draws the time and the held-out loss of each training."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from benchmarks.headline.trainings import ALONE, DDP, JOINED, TORCHFT, Setting, Training

_STYLES: Final = {
    JOINED: ("#1f5fbf", "o", (-11, -9)),
    TORCHFT: ("#c8690f", "s", (-2, 6)),
    DDP: ("#2e8555", "^", (7, -2)),
    ALONE: ("#333333", "D", (-2, 7)),
}
"""The color, the marker, and where the label stands."""


def draw(trainings: Sequence[Training], file: Path) -> None:
    import matplotlib as mpl  # noqa: PLC0415
    from matplotlib.figure import Figure  # noqa: PLC0415

    figure = Figure((7.5, 3.8), layout="constrained")
    axes = figure.subplots()
    for system in _STYLES:
        _draw_system(axes, system, [one for one in trainings if one.setting.system == system])
    axes.set(xlabel="seconds of training", ylabel="held-out loss")
    axes.set_title("At 100 Mbit/s; the labels count the machines", loc="left", fontsize="medium")
    axes.margins(0.08, 0.12)
    axes.set_xlim(left=0)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    with mpl.rc_context({"svg.hashsalt": "", "svg.fonttype": "none"}):
        figure.savefig(file, metadata={"Date": None, "Creator": None})


def _draw_system(axes: Any, system: str, trainings: Sequence[Training]) -> None:
    color, marker, offset = _STYLES[system]
    points = [(one.setting, (one.result.seconds, one.result.loss)) for one in trainings if one.result]
    calm = [point for setting, point in points if setting == Setting(system, setting.machines)]
    axes.plot(*zip(*calm, strict=True), marker=marker, color=color, label=system, linestyle="-" * (system != ALONE))
    for setting, point in points:
        if point not in calm:
            axes.plot(*point, marker=marker, color=color, fillstyle="none")
        if system == ALONE:
            axes.axhline(point[1], color=color, linewidth=0.6, linestyle=":")
        axes.annotate(
            setting.title,
            point,
            xytext=offset if point in calm else (7, -3),
            textcoords="offset points",
            color=color,
            size="small",
        )
