"""The environment variables and the files that a command reads. It runs before the script's first line."""

from __future__ import annotations

import json
import os
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, Final

from ..encoding import decode_field
from ..files.config import SYSTEM_FOLDERS
from ..intercept import points
from ..intercept.patch import Function
from ..intercept.variables import VariableReads
from ..shared.environment import counts, describe_variables, find_changed, match_job, short_digest
from ..shared.features import Feature
from ..shared.first_steps import READS, FirstStepsConfig
from ..shared.saved_files import sample_digest

_MAX_FILES: Final = 256
"""A script that reads more reads samples."""
_NO_INPUTS: Final = (*SYSTEM_FOLDERS, "/etc/", os.path.dirname(os.__file__), str(Path(__file__).parents[1]))
_ARGUMENTS: Final = "the script's arguments"


class Reads:
    """What this process has read. Until the first steps are over, all processes also note that in one file."""

    def __init__(self, config: FirstStepsConfig) -> None:
        self._config = config
        self._shared = Path(config.folder, READS)
        self._environ = dict(os.environ)
        self._of_job = match_job(self._environ)
        self._arguments = self._of_job.sub("*", " ".join(sys.orig_argv[1:]))
        self._variables = {_ARGUMENTS}
        self._files: dict[str, None] = {}
        self._data_files = 0
        self._digests: dict[str, str] = {}

    def install(self) -> None:
        VariableReads(self._on_variable).install()
        points.AUDIT.set(Feature.FIRST_STEPS, self._on_event)
        points.LOAD.set(Feature.FIRST_STEPS, self._load)

    def _on_variable(self, name: str) -> None:
        if name not in self._variables:
            self._variables.add(name)
            if counts(name):
                self._share("variable", name)

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and not arguments[2] & (os.O_WRONLY | os.O_CREAT):
            self._on_file(arguments[0])
        elif event == "exec":
            self._on_file(getattr(arguments[0], "co_filename", None))

    def _load(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        """safetensors raises no audit event."""
        self._on_file(args[0] if args else kwargs.get("filename"))
        return proceed(*args, **kwargs)

    def _on_file(self, name: object) -> None:
        if self._data_files >= _MAX_FILES or not isinstance(name, (str, bytes, os.PathLike)):
            return
        with suppress(OSError):  # (the working folder may be gone)
            path = os.path.abspath(os.fsdecode(name))
            if path not in self._files and _may_be_input(path) and os.path.isfile(path):
                self._files[path] = None
                self._data_files += not path.endswith(".py")
                self._share("file", path)

    def _share(self, kind: str, name: str) -> None:
        with suppress(OSError):
            file = os.open(self._shared, os.O_WRONLY | os.O_APPEND)
            try:
                os.write(file, f"{json.dumps([kind, name])}\n".encode())
            finally:
                os.close(file)

    def collect(self) -> None:
        """Add what the data workers and the other processes have read."""
        with suppress(FileNotFoundError):
            *lines, _ = self._shared.read_bytes().split(b"\n")
            self._shared.unlink()
            for kind, name in map(json.loads, lines):
                (self._on_variable if kind == "variable" else self._on_file)(name)

    def describe_variables(self) -> dict[str, str]:
        """Return the digests of those with which the process has started. The script may read any of them later."""
        seed = self._config.seed
        return describe_variables(self._environ, seed) | {_ARGUMENTS: short_digest(self._arguments, seed)}

    def describe_files(self) -> dict[str, str]:
        """Return the digests of those that it has read, and that this start of the command has not written."""
        for path in list(self._files):
            name = self._of_job.sub("*", path.removeprefix(os.getcwd() + os.sep))
            with suppress(OSError):
                if name not in self._digests and os.stat(path).st_mtime < self._config.started:
                    self._digests[name] = short_digest(sample_digest(path), self._config.seed)
        return dict(self._digests)

    def describe_used(self) -> dict[str, Any]:
        """Return the digests of all that it has read, in the form that ``files/processes.py`` compares."""
        variables = describe_variables(self._environ, self._config.seed)
        return {
            "variables": {name: variables.get(name) for name in self._variables if name != _ARGUMENTS and counts(name)},
            "files": self.describe_files(),
        }

    def find_changed(self, variables: dict[str, str], files: dict[str, str]) -> tuple[str, ...]:
        """Return the names of what it has read, and what has had other digests at the first start."""
        changed = find_changed(variables, self.describe_variables()) & self._variables
        now = self.describe_files()
        return (*sorted(ascii(x) for x in find_changed(files, now) if x in files and x in now), *sorted(changed))


def is_edit(changed: str) -> bool:
    """Return whether this name from :meth:`Reads.find_changed` is a file or the arguments, and not a variable."""
    return changed == _ARGUMENTS or changed.endswith(("'", '"'))


def _may_be_input(path: str) -> bool:
    """The hidden files of a home folder are settings and credentials of the machine."""
    in_home = path.removeprefix(os.path.expanduser("~"))
    is_hidden = in_home.startswith("/.") and not in_home.startswith("/.cache/")
    is_installed = path.startswith(_NO_INPUTS) or "-packages/" in path or path.endswith(".pyc")
    return not (is_hidden or is_installed or "/.stretto-" in path or "/.git/" in path)


@cache
def reads_for(config: FirstStepsConfig) -> Reads:
    """Return the only such object of this process, after installing it."""
    reads = Reads(config)
    reads.install()
    return reads


def watch_from_start(settings: str) -> None:
    """Call it before the script's first line, with the encoded settings."""
    if (config := decode_field(settings, "first_steps")) is not None:
        reads_for(config)
