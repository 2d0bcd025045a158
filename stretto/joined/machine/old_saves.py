"""Tells the user when the saves of unfinished runs fill the disk, since only their age removes them."""

from __future__ import annotations

import shlex
import shutil
from contextlib import suppress
from typing import Final

from stretto.core.user_messages import CommonWarning, report
from stretto.joined.files.output_files import megabytes
from stretto.launch.hosts.run_folder import KEPT_STATES, saved_states
from stretto.launch.state_folder import state_folder

_PART_OF_FREE_SPACE: Final = 0.25


def mention_old_saves() -> None:
    with suppress(OSError):
        files = [path for paths in saved_states().values() for path in paths]
        files += state_folder().glob("local/*/states/[0-9]*")
        runs = {path.parent.parent for path in files}
        size = sum(path.stat().st_size for path in files)
        if len(runs) > KEPT_STATES and size > _PART_OF_FREE_SPACE * shutil.disk_usage(state_folder()).free:
            oldest = min(files, key=lambda path: path.stat().st_mtime).parent.parent
            report(
                CommonWarning(
                    f"the saves of {len(runs)} unfinished runs take {megabytes(size)}, and stay for 30 days. To delete "
                    f"the oldest, run: rm -r {shlex.quote(str(oldest))}"
                )
            )
