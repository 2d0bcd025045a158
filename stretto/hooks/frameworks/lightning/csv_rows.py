"""Takes the rows after a save out of the file of a ``CSVLogger``, when the run goes back to that save.

The logger writes its whole file anew for each new column. So the notes on appended lines cannot tell its later rows.
"""

from __future__ import annotations

import csv
import io
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from ...intercept.patch import Function

LAST_ROW: Final = "_stretto_last_row"
"""The attribute of a writer with the step of the last row in its file, and the number of last rows with that step."""


def save_rows(original: Function, writer: Any, /) -> None:
    """Replaces ``ExperimentWriter.save``."""
    last, count = getattr(writer, LAST_ROW, [-1, 0])
    for step in (float(row.get("step", -1)) for row in writer.metrics):
        count = count + 1 if step == last else 1
        last = step
    original(writer)
    setattr(writer, LAST_ROW, [last, count])


def cut_later_rows(writer: Any, cut: Callable[[Path, int], None]) -> None:
    """Call it when the writer has got the attribute of a save."""
    last, count = getattr(writer, LAST_ROW)
    path = Path(writer.metrics_file_path).resolve()
    with suppress(OSError, ValueError, LookupError):  # (the file may be missing, or may not be the run's)
        header, *lines = path.read_bytes().splitlines(keepends=True)
        rows = csv.DictReader(io.StringIO(b"".join([header, *lines]).decode()))
        steps = [float(row["step"] or "inf") for row in rows]  # (a kill may have torn the last one)
        if len(steps) != len(lines):
            return
        while steps and (steps[-1] > last or steps[-count - 1 :] == [last] * (count + 1)):
            steps.pop()
        if steps[-1:] == [last]:  # (otherwise its steps do not rise, or it lacks that row)
            cut(path, sum(map(len, [header, *lines[: len(steps)]])))
