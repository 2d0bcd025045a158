"""Films of what a policy has learned, as animated GIFs."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

from stretto.errors import DataError, UsageError
from stretto.workloads.phases import tracked

WIDTH: Final = 320
"""Pixels; taller or wider pictures are made smaller."""
FRAMES_PER_SECOND: Final = 20
COLORS: Final = 32
FRAMES: Final = 200


def check_place(path: str) -> None:
    """Check before a training that a film can be written there after it.

    Raises:
        UsageError: the name does not end in .gif.
        DataError: there is no such folder.
    """
    if not path.lower().endswith(".gif"):
        raise UsageError(f"--render {path}: the animation is a GIF, so give a name that ends in .gif")
    if not Path(path).absolute().parent.is_dir():
        raise DataError(f"--render {path}: the folder {Path(path).absolute().parent} does not exist")


def write_film(model: Any, environments: Any, path: str, frames: int = FRAMES) -> None:
    """Write a film in which a policy of Stable-Baselines3 acts.

    Args:
        model: the trained algorithm.
        environments: a ``VecEnv`` with ``render_mode="rgb_array"``; the first environment is shown.
        path: the file.
        frames: how many steps are shown.
    """
    from PIL import Image  # noqa: PLC0415  (an optional package)

    pictures, seen = [], environments.reset()
    for _ in tracked(range(frames), "rendering the film", frames):
        picture = Image.fromarray(environments.get_images()[0])
        picture.thumbnail((WIDTH, WIDTH))
        pictures.append(picture.quantize(COLORS))
        actions, _ = model.predict(seen, deterministic=True)
        seen, *_ = environments.step(actions)
    pictures[0].save(
        path, save_all=True, append_images=pictures[1:], duration=1000 // FRAMES_PER_SECOND, loop=0, optimize=True
    )
