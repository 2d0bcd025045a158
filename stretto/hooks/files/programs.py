"""Finds the files that a script names when it runs another program, as in ``os.system("cp last.pt best.pt")``."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from .shell_scripts import read_scripts
from .undo_log import resolve

_WORD: Final = re.compile(r"""(>>\s*)?(?:'([^']+)'|"([^"]+)"|([^\s'"<>|;&=]+))""")
_REMOVAL: Final = re.compile(r"(^\W*|\bxargs\s+(-\S+\s+)*)rm\b")
_MAX_LENGTH: Final = 255


def find_files_of_call(
    args: Sequence[Any], kwargs: Mapping[str, Any], list_own: Callable[[], Iterable[Path]]
) -> dict[Path, bool]:
    """The same as :func:`find_named_files`, for the arguments of ``os.system()`` or ``subprocess.run()``."""
    command = _find_command(args, kwargs)
    is_valid = isinstance(command, (str, bytes, os.PathLike, list, tuple))
    return find_named_files(command, kwargs.get("cwd"), list_own) if is_valid else {}


def removes_files(args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """Return whether such a call cleans up: it begins with ``rm``, or has that behind a pipe or in a shell script."""
    words = _list_words(_find_command(args, kwargs))
    scripts = read_scripts(words, os.fsdecode(kwargs.get("cwd") or "")).values()
    return bool(_REMOVAL.search(" ".join(words))) or any(re.search(r"\brm\b", text) for text in scripts)


def _find_command(args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    return args[0] if args else kwargs.get("args", kwargs.get("command"))


def _list_words(command: Any) -> list[str]:
    return [os.fsdecode(word) for word in (command if isinstance(command, (list, tuple)) else [command])]


def find_named_files(
    command: Any, folder: Any = None, list_own: Callable[[], Iterable[Path]] = tuple
) -> dict[Path, bool]:
    """Return the paths that a command or its shell scripts may write, each with whether it appends.

    ``folder`` is where it runs. A wildcard stands for those of ``list_own``, which are the script's own files.

    >>> found = find_named_files("date >> /nowhere/log", "/nowhere")
    >>> {str(path): appends for path, appends in found.items()}
    {'/nowhere/date': False, '/nowhere/log': True}
    """
    words = _list_words(command)
    names = dict.fromkeys(words if isinstance(command, (list, tuple)) else (), False)
    folder = os.fsdecode(folder or "")
    for text in (*words, *read_scripts(words, folder).values()):
        for arrows, *parts in _WORD.findall(text):
            name = "".join(parts)
            if text in words or name.strip("./"):  # (a script has these as commands, and after variables)
                names[name] = names.get(name, False) or bool(arrows)
    paths = {
        resolve(os.path.join(folder, name)): appends
        for name, appends in names.items()
        if "\0" not in name and all(len(os.fsencode(part)) <= _MAX_LENGTH for part in name.split(os.sep))
    }
    if patterns := [str(path) for path in paths if "*" in str(path)]:
        paths = {path: False for path in list_own() if any(map(path.match, patterns))} | paths
    copies = (target / path.name for target in filter(os.path.isdir, paths) for path in paths)
    return dict.fromkeys(copies, False) | paths
