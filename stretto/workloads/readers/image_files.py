"""Reads image files with Pillow, and finds them in folders."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from stretto.core.linux import usable_cores
from stretto.core.optional_packages import needs_packages
from stretto.errors import DataError
from stretto.workloads.phases import tracked

if TYPE_CHECKING:
    from PIL.Image import Image

SUFFIXES: Final = (
    *(".jpg", ".jpeg", ".jpe", ".jfif", ".png", ".bmp", ".gif", ".webp"),
    *(".tif", ".tiff", ".avif", ".jp2", ".ppm", ".pgm", ".pbm", ".pnm", ".tga"),
)
"""Endings of the names of image files that Pillow reads."""


def is_image(path: Path) -> bool:
    return path.suffix.lower() in SUFFIXES and not path.name.startswith(".")


def find_images(path: Path) -> list[Path]:
    """Returns the image file ``path``, or those in the folder ``path`` and its subfolders, in the order of their names.

    Raises:
        DataError: there are none.
    """
    if path.is_file():
        return [path]
    found = sorted(file for file in path.rglob("*") if is_image(file) and file.is_file())
    if not found:
        raise DataError(f"{path} has no image files; name a file or folder of images, such as {' '.join(SUFFIXES[:5])}")
    return found


def read_images(paths: Sequence[Path], side: int, *, colours: bool = True) -> Tensor:
    """Returns images as uint8 ``[n, 3, side, side]``, or ``[n, 1, side, side]`` without ``colours``.

    The largest square in the middle of each image is taken and resized. Transparent parts become white.

    Raises:
        DataError: a file is no image, or damaged.
        UsageError: Pillow is not installed.
    """
    with needs_packages("reading image files", "pillow"):
        import PIL.Image  # noqa: F401, PLC0415  an optional package
    result = np.empty((len(paths), 3 if colours else 1, side, side), np.uint8)

    def read_into(index: int) -> None:
        result[index] = _read_image(paths[index], side, colours=colours)

    with ThreadPoolExecutor(usable_cores()) as pool:
        list(tracked(pool.map(read_into, range(len(paths))), "reading images", len(paths)))
    return torch.from_numpy(result)


def _read_image(path: Path, side: int, *, colours: bool) -> NDArray[np.uint8]:
    from PIL import Image, ImageOps  # noqa: PLC0415  an optional package

    try:
        with Image.open(path) as file:
            file.draft("RGB" if colours else "L", (2 * side, 2 * side))  # JPEG files are decoded at a lower resolution
            upright = ImageOps.exif_transpose(file)
            image = ImageOps.fit(_to_eight_bits(upright, colours=colours), (side, side), Image.Resampling.BILINEAR)
    except (OSError, SyntaxError, ValueError, Image.DecompressionBombError) as e:
        raise DataError(f"{path} cannot be read as an image: {e}; save it again, or take it out of the folder") from e
    values = np.asarray(image, np.uint8)
    return values.transpose(2, 0, 1) if colours else values[None]


def _to_eight_bits(image: Image, *, colours: bool) -> Image:
    from PIL import Image as images  # noqa: PLC0415  an optional package

    if image.mode.startswith("I") or image.mode == "F":  # 16 bits in each pixel, which convert() would cut off
        values = np.asarray(image, np.float64)
        image = images.fromarray(
            (values / 256 if values.max(initial=0) > 255 else values).clip(0, 255).astype(np.uint8)
        )
    if image.has_transparency_data:
        visible = image.convert("RGBA")
        image = images.alpha_composite(images.new("RGBA", visible.size, "white"), visible)
    return image.convert("RGB" if colours else "L")
