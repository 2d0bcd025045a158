"""Finds the checkpoints of ``Trainer`` and Lightning in their folder, and tells whether one is whole."""

from __future__ import annotations

import json
import os
import pickletools
import re
import zipfile
from contextlib import suppress
from itertools import dropwhile
from pathlib import Path
from typing import Final

_NAME: Final = re.compile(r"checkpoint-(\d+)|.+\.ckpt")
LEFT_OUT_TIME: Final = 333_333_332
"""The time of modification of an empty file that stands for an old checkpoint which the run no longer has."""


def is_checkpoint_name(name: str) -> bool:
    return _NAME.fullmatch(name) is not None


def is_left_out(path: str | Path) -> bool:
    with suppress(OSError, ValueError):
        return os.stat(path).st_mtime == LEFT_OUT_TIME
    return False


def list_checkpoints(folder: str | Path) -> list[str]:
    """Return their names, whether or not they are whole."""
    with suppress(OSError):
        paths = (Path(folder, name) for name in os.listdir(folder) if is_checkpoint_name(name))
        return sorted(x.name for x in paths if not any(map(is_left_out, (x, x / "trainer_state.json", x / "meta.pt"))))
    return []


def step_of(name: str) -> int:
    """Return the step of a checkpoint of ``Trainer``; 0 for any other name."""
    found = _NAME.fullmatch(name)
    return int(found[1] or 0) if found else 0


def read_step(path: Path) -> int:
    """Return the step of a checkpoint of either framework; 0 if it is unknown. Nothing is unpickled."""
    if step := step_of(path.name):
        return step
    file = path / "meta.pt" if path.is_dir() else path
    with suppress(OSError, ValueError, StopIteration, zipfile.BadZipFile), zipfile.ZipFile(file) as archive:
        pickled = archive.read(next(name for name in archive.namelist() if name.endswith("/data.pkl")))
        codes = dropwhile(lambda code: code[1] != "global_step", pickletools.genops(pickled))
        return next(int(value or 0) for code, value, _ in codes if code.name.startswith("BININT"))
    return 0


def is_whole(path: Path) -> bool:
    """Look for what the framework writes last."""
    if step_of(path.name):
        with suppress(OSError, ValueError):
            json.loads((path / "trainer_state.json").read_bytes())
            return not (path / "checkpoint-is-incomplete.txt").exists()
        return False
    if path.is_dir():  # (the shards of FSDP or DeepSpeed)
        return (path / "meta.pt").exists() or (path / "latest").exists()
    return zipfile.is_zipfile(path)


def list_whole(folder: Path) -> list[Path]:
    """Return the whole checkpoints, the newest one last."""
    found = []
    for path in (folder / name for name in list_checkpoints(folder)):
        with suppress(OSError):  # (the script may delete it meanwhile)
            if is_whole(path):
                found.append((step_of(path.name), path.stat().st_mtime_ns, path))
    return [path for _, _, path in sorted(found)]
