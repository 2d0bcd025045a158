"""A rank's part in the rule of ``files/rewind.py``."""

from __future__ import annotations

import atexit
import math
import os
import re
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from pathlib import Path
from typing import Any, Final

from ..files.journal import Written
from ..files.processes import CommandProcess
from ..files.programs import find_files_of_call, removes_files
from ..files.saved_versions import is_wrong, mark_wrong
from ..files.undo_log import resolve, walk_files
from ..intercept import points
from ..intercept.patch import Function, replace
from ..shared import attachments
from ..shared.checkpoints import is_left_out
from ..shared.features import Feature
from ..shared.import_watch import when_imported
from ..shared.logging import logger

_NO_FILES: Final[dict[str, Any]] = {"files": {}, "time": math.inf}


class SavedFiles:
    """The files of one rank.

    Args:
        is_inventing: tells whether the script would save the weights of another step.
        fail: gets the reason why the script cannot go on with its files.
    """

    def __init__(self, process: CommandProcess, is_inventing: Callable[[], bool], fail: Callable[[str], None]) -> None:
        self._process = process
        self._watch = process.watch
        self._is_inventing = is_inventing
        self._fail = fail
        self._placeholders: dict[str, Path] = {}
        self._invented: set[Path] = set()
        """What the replay has saved where no save has files, as in a cache."""
        self._programs: dict[Any, ExitStack] = {}
        self._has_wrong_files = False
        self._pid = os.getpid()
        self._awaits_files = self._watch.journal.is_rewound

    def install(self) -> None:
        points.SAVE.set(Feature.RESUME, self._save)
        points.LOAD.set(Feature.RESUME, self._load)
        points.COMPILED_WRITE.set(Feature.JOURNAL, self._write)
        points.SCRIPTED_SAVE.set(Feature.JOURNAL, self._write)
        points.PROGRAM.set(Feature.JOURNAL, self._run_program)
        points.PROGRAM_START.set(Feature.JOURNAL, self._start_program)
        points.PROGRAM_END.set(Feature.JOURNAL, self._wait_for_program)
        when_imported(
            "cv2", lambda module: replace(module, "imwrite", self._write) if hasattr(module, "imwrite") else None
        )
        when_imported("h5py", lambda module: replace(module.File, "__init__", self._open_hdf5))
        if self._process.number and not self._process.is_child:
            self._follow_left_out()

    def _follow_left_out(self) -> None:
        """This process may look for the checkpoints of an earlier one, as to evaluate or to average them."""
        with self._watch.paused():
            has_any = self._process.files.show_left_out()
        self._follow_wrong_files()  # (a launcher may have shown them)
        if has_any:
            atexit.register(self._on_exit)

    def _write(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        for name in (*args[:2], kwargs.get("f"), kwargs.get("filename")):
            self._watch.before_write(name)
        return proceed(*args, **kwargs)

    def _open_hdf5(self, proceed: Function, file: Any, /, name: Any, *args: Any, **kwargs: Any) -> None:
        mode = args[0] if args else kwargs.get("mode", "r")
        if mode != "w":
            self._before_read(name)
        if mode in ("w", "w-", "x"):
            self._watch.before_write(name)
        elif mode in ("a", "r+") and isinstance(name, (str, os.PathLike)) and not self._is_data(name):
            self._watch.before_write(name, updates=True)
        proceed(file, name, *args, **kwargs)

    def _is_data(self, name: str | os.PathLike[str]) -> bool:
        """Scripts open their datasets for writing out of habit."""
        return os.path.exists(name) and Path(os.path.realpath(name)) not in self._watch.journal.written

    def _run_program(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        with self._following(args, kwargs):
            return proceed(*args, **kwargs)

    def _start_program(self, proceed: Function, program: Any, /, *args: Any, **kwargs: Any) -> None:
        """Before the first step, it may be a launcher that starts the training."""
        with ExitStack() as following:
            if self._watch.step:
                following.enter_context(self._following(args, kwargs))
            proceed(program, *args, **kwargs)
            if self._watch.step:
                self._programs[program] = following.pop_all()

    def _wait_for_program(self, proceed: Function, program: Any, /, *args: Any, **kwargs: Any) -> Any:
        code = proceed(program, *args, **kwargs)
        self._programs.pop(program, ExitStack()).close()
        return code

    def _flush(self) -> None:
        """The script need not wait for its programs."""
        for program in [one for one in self._programs.copy() if one.poll() is not None]:
            program.wait()
        self._watch.flush()

    def _following(self, args: Any, kwargs: Any) -> AbstractContextManager[None]:
        if self._watch.is_paused or not (paths := find_files_of_call(args, kwargs, self._watch.list_written)):
            return nullcontext()
        paths = dict.fromkeys(self._watch.list_written_in(paths), False) | paths
        for path in paths:
            if not (is_left_out(path) and removes_files(args, kwargs)):
                self._before_read(path)
        return self._watch.following(paths)

    def describe(self) -> dict[str, Any]:
        self._flush()
        with self._watch.paused():
            return self._process.files.describe()

    def attach(self) -> None:
        """Add the files to the next save."""
        self._flush()
        with self._watch.paused():
            save = self._process.files.describe_save() | {"maps": self._watch.maps.describe()}
            save["process"] = self._process.name
            self._process.attachments.write(attachments.FILES, save)

    # The replay

    def _save(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        """The script needs a file that it can rename, delete and load. One for all epochs will do."""
        target = args[1] if args[1:] else kwargs.get("f", kwargs.get("filename"))
        is_of_loader = self._watch.is_loading or os.getpid() != self._watch.pid  # (its samples are the true ones)
        if is_of_loader or not (self._is_inventing() and isinstance(target, (str, os.PathLike))):
            return proceed(*args, **kwargs)
        path = Path(os.path.realpath(target))
        if not self._watch.counts(path) and (is_wrong(path) or not path.exists()):
            proceed(*args, **kwargs)
            self._invented.add(path)
            return mark_wrong(path)
        if path.is_file() and path.stat().st_size:
            return None
        kind = re.sub(r"\d+", "", str(path))
        with suppress(KeyError, OSError):
            self._watch.before_write(path)
            return os.link(self._placeholders[kind], path)
        self._placeholders[kind] = path
        return proceed(*args, **kwargs)

    def show(self, described: dict[str, Any]) -> None:
        """Give the script the files of a finished training."""
        with self._watch.paused():
            self._process.files.show(described)
        self._follow_wrong_files()

    def restore(self, is_first_rank: bool, wait_for_ranks: Callable[[], object]) -> None:
        """Give the script the files of the save. All ranks call it."""
        self._flush()
        wait_for_ranks()
        if is_first_rank and self._watch.journal.is_rewound:
            self._restore()
        elif is_first_rank and self._awaits_files:
            self._fail("another job has put back the files of this run during its replay")
        self._awaits_files = False
        wait_for_ranks()
        self._watch.go_to_ends()
        self._watch.flush()
        self._follow_wrong_files()

    def _restore(self) -> None:
        journal = self._watch.journal
        with self._watch.paused():
            save = self._process.attachments.read(attachments.FILES) or _NO_FILES
            changed = self._watch.maps.arrive(save.get("maps", {}))
            own = [path for path in changed if path in journal.written and journal.written[path].is_new]
            for path in (*self._process.files.databases.list_ahead(save["time"]), *sorted({*changed} - {*own})):
                self._process.on_repeated_write(path)
            moved, unfit = self._process.files.restore(save)
            for path in own:  # (the next start then does not find it)
                journal.add("written", path, Written(is_of_training=True))
        if own:
            self._fail(f"the replay cannot repeat its changes to {_name(own)}. Keep that array in memory, and save it")
        if unfit:
            self._fail(f"the script has {_name(unfit)} open, which cannot be restored")
        for former, path in moved.items():
            if journal.is_in_project(path) and "tfevents" not in path.name:
                logger.info(f"{os.path.relpath(former)!r} is now {os.path.relpath(path)!r}, as the script has named it")
                break
        atexit.register(self._on_exit)

    def give_up_hidden(self) -> None:
        """Call it when a training begins anew."""
        self._awaits_files = False
        if self._watch.journal.is_rewound:
            with self._watch.paused():
                self._process.files.give_up_hidden()

    # Files that are not the run's

    def _list_wrong(self) -> list[Path]:
        with self._watch.paused():
            return [*self._process.files.list_wrong(), *filter(is_wrong, self._invented)]

    def _follow_wrong_files(self) -> None:
        with self._watch.paused():
            self._has_wrong_files = bool(self._list_wrong() or self._process.files.list_left_out())
        points.AUDIT.set(Feature.RESUME, self._on_event if self._has_wrong_files else None)

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """To append to a file, or to change a part of it, keeps its content too."""
        if event == "open" and not arguments[2] & os.O_TRUNC:
            self._before_read(arguments[0])
        elif event in ("os.rename", "os.link"):  # (it may become the final model)
            for path in filter(is_left_out, walk_files(resolve(arguments[0], arguments[2]))):
                self._before_read(path)

    def _load(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        """safetensors raises no audit event."""
        self._before_read(args[0] if args else kwargs.get("filename"))
        return proceed(*args, **kwargs)

    def _before_read(self, name: object) -> None:
        is_watched = self._has_wrong_files and not self._watch.is_paused
        if not (is_watched and isinstance(name, (str, bytes, os.PathLike))):
            return
        if is_wrong(path := Path(os.fsdecode(name))) or is_left_out(path):
            self._fail_without_file(f"the script uses {_name([path])}, which cannot be restored")

    def _on_exit(self) -> None:
        """A script that has failed starts again from its save."""
        is_over = self._has_wrong_files and os.getpid() == self._pid and not self._process.has_failed
        if is_over and (wrong := self._list_wrong()):
            self._fail_without_file(f"{_name(wrong)} cannot be restored, and the script has not written that again")
        if is_over:
            with self._watch.paused():
                self._process.files.remove_left_out()

    def _fail_without_file(self, reason: str) -> None:
        """Nothing hides a cache from the next start."""
        for path in filter(is_wrong, self._invented):
            path.unlink(missing_ok=True)
        self._fail(reason)


def _name(paths: Collection[Path]) -> str:
    return repr(os.path.relpath(min(paths))) + (f" and {len(paths) - 1:,} more" if len(paths) > 1 else "")
