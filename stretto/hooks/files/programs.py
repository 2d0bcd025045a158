"""Finds the files that a script names when it runs another program, as in ``os.system("cp last.pt best.pt")``."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from .undo_log import resolve

_WORD: Final = re.compile(r"""(>>\s*)?(?:'([^']+)'|"([^"]+)"|([^\s'"<>|;&=]+))""")
_MAX_LENGTH: Final = 255


def find_files_of_call(args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[Path, bool]:
    """The same as :func:`find_named_files`, for the arguments of ``os.system()`` or ``subprocess.run()``."""
    command = args[0] if args else kwargs.get("args", kwargs.get("command"))
    is_valid = isinstance(command, (str, bytes, os.PathLike, list, tuple))
    return find_named_files(command, kwargs.get("cwd")) if is_valid else {}


def find_named_files(command: Any, folder: Any = None) -> dict[Path, bool]:
    """Return the paths that a command may write, each with whether it appends. ``folder`` is where it runs.

    >>> found = find_named_files("date >> /nowhere/log", "/nowhere")
    >>> {str(path): appends for path, appends in found.items()}
    {'/nowhere/date': False, '/nowhere/log': True}
    """
    is_text = isinstance(command, (str, bytes, os.PathLike))
    words = [os.fsdecode(word) for word in ([command] if is_text else command)]
    names = dict.fromkeys(() if is_text else words, False)
    names |= {"".join(name): bool(arrows) for word in words for arrows, *name in _WORD.findall(word)}
    paths = {
        resolve(os.path.join(os.fsdecode(folder or ""), name)): appends
        for name, appends in names.items()
        if "\0" not in name and all(len(os.fsencode(part)) <= _MAX_LENGTH for part in name.split(os.sep))
    }
    copies = (target / path.name for target in filter(os.path.isdir, paths) for path in paths)
    return dict.fromkeys(copies, False) | paths
