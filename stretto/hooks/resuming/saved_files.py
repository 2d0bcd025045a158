"""A rank's part in the rule of ``files/rewind.py``. It also follows the files of which the save's version is gone."""

from __future__ import annotations

import atexit
import os
import re
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from ..files.processes import CommandProcess
from ..files.rewind import Restored, SavedFile
from ..intercept import points
from ..intercept.patch import Function, replace
from ..shared import attachments
from ..shared.checkpoints import is_checkpoint_name
from ..shared.errors import UsageError
from ..shared.features import Feature
from ..shared.import_watch import when_imported
from ..shared.logging import logger

_ADVICE: Final = "Save such files in a folder, and name that with --output"


class SavedFiles:
    """The files of one rank.

    Args:
        is_inventing: tells whether the script would save the weights of another step.
        on_wrong_read: gets the name of a file that the script reads, and that is not the run's.
    """

    def __init__(
        self, process: CommandProcess, is_inventing: Callable[[], bool], on_wrong_read: Callable[[str], None]
    ) -> None:
        self._process = process
        self._watch = process.watch
        self._is_inventing = is_inventing
        self._on_wrong_read = on_wrong_read
        self._placeholders: dict[str, Path] = {}
        self._wrong: dict[Path, int] = {}
        """The times of the files that are not the run's; 0 for a lost one."""
        self._pid = os.getpid()
        self._awaits_files = self._watch.journal.is_rewound

    def install(self) -> None:
        points.SAVE.set(Feature.RESUME, self._save)
        points.LOAD.set(Feature.RESUME, self._load)
        points.COMPILED_WRITE.set(Feature.JOURNAL, self._write)
        points.SCRIPTED_SAVE.set(Feature.JOURNAL, self._write)
        when_imported(
            "cv2", lambda module: replace(module, "imwrite", self._write) if hasattr(module, "imwrite") else None
        )
        when_imported("h5py", lambda module: replace(module.File, "__init__", self._open_hdf5))

    def _write(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        for name in (*args[:2], kwargs.get("f"), kwargs.get("filename")):
            self._watch.before_write(name)
        return proceed(*args, **kwargs)

    def _open_hdf5(self, proceed: Function, file: Any, /, name: Any, *args: Any, **kwargs: Any) -> None:
        if (args[0] if args else kwargs.get("mode")) == "w":
            self._watch.before_write(name)
        proceed(file, name, *args, **kwargs)

    def describe(self) -> dict[str, Any]:
        self._watch.flush()
        with self._watch.paused():
            return self._process.files.describe()

    def attach(self) -> None:
        """Add the files to the next save."""
        files = self.describe()
        with self._watch.paused():
            for path in filter(self._is_wrong, self._wrong):  # No file fits these, so the next job knows of them too.
                files[self._watch.journal.name_of(path)] = vars(SavedFile(is_of_training=True, size=-1))
            used = self._watch.journal.list_used()
            self._process.attachments.write(attachments.FILES, {"files": files, "used": used, "time": time.time()})

    # The replay

    def _save(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        """The script needs a file that it can rename, delete and load. One for all epochs will do."""
        target = args[1] if args[1:] else kwargs.get("f", kwargs.get("filename"))
        if not (self._is_inventing() and isinstance(target, (str, os.PathLike))):
            return proceed(*args, **kwargs)
        path = Path(os.path.realpath(target))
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
            self._follow(self._process.files.show(described))

    def restore(self, is_first_rank: bool, wait_for_ranks: Callable[[], object]) -> None:
        """Give the script the files of the save. All ranks call it."""
        self._watch.flush()
        wait_for_ranks()
        if is_first_rank and self._watch.journal.is_rewound:
            with self._watch.paused():
                saved = self._process.attachments.read(attachments.FILES)
                restored = self._process.files.restore(saved["files"] if saved else {})
            self._follow(restored)
            self._tell(restored)
            atexit.register(self._on_exit)
        elif is_first_rank and self._awaits_files:
            logger.warning("another job has put back the files of this run too early. The replay may have changed them")
            self._on_wrong_read("")
        self._awaits_files = False
        wait_for_ranks()
        self._watch.go_to_ends()
        self._watch.flush()

    def give_up_hidden(self) -> None:
        """Call it when a training begins anew."""
        self._awaits_files = False
        if self._watch.journal.is_rewound:
            with self._watch.paused():
                self._process.files.give_up_hidden()

    def _tell(self, restored: Restored) -> None:
        journal = self._watch.journal
        for former, path in restored.moved.items():
            if journal.is_in_project(path) and "tfevents" not in path.name:
                logger.info(f"{os.path.relpath(former)!r} is now {os.path.relpath(path)!r}, as the script has named it")
                break
        if shared := [path for path, one in journal.written.items() if one.is_shared and one.is_appended]:
            logger.info(f"other programs append to {_name(shared)} too, so the lines after the save may come twice")
        if restored.rebuilt:
            logger.warning(f"the replay has written {_name(restored.rebuilt)} again, but not exactly as it was")

    # Files that are not the run's

    def _follow(self, restored: Restored) -> None:
        self._wrong = {path: _find_time(path) for path in (*restored.lost, *restored.later)}
        points.AUDIT.set(Feature.RESUME, self._on_event if self._wrong else None)

    def _is_wrong(self, path: Path) -> bool:
        return self._wrong.get(path) == _find_time(path)

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and arguments[2] & os.O_ACCMODE == os.O_RDONLY and not self._watch.is_paused:
            self._before_read(arguments[0])
        elif event in ("os.remove", "shutil.rmtree", "os.rename") and not self._watch.journal.is_rewound:
            top = Path(os.path.realpath(arguments[0]))
            for path in [path for path in self._wrong if path.is_relative_to(top)]:
                if not self._wrong.pop(path) and not path.exists():  # The script deletes an old checkpoint.
                    with self._watch.paused():
                        path.parent.mkdir(parents=True, exist_ok=True)
                        path.touch()

    def _load(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        """safetensors raises no audit event."""
        self._before_read(args[0] if args else kwargs.get("filename"))
        return proceed(*args, **kwargs)

    def _before_read(self, name: object) -> None:
        if not (self._wrong and isinstance(name, (str, os.PathLike))):
            return
        if not self._is_wrong(path := Path(os.path.realpath(name))):
            return
        if not path.exists():
            raise UsageError(f"the script reads {_name([path])}, which was lost with an earlier machine. {_ADVICE}")
        self._on_wrong_read(_name([path]))

    def _on_exit(self) -> None:
        wrong = list(filter(self._is_wrong, self._wrong)) if os.getpid() == self._pid else []
        if lost := [path for path in wrong if not path.exists()]:
            if all(any(map(is_checkpoint_name, path.parts)) for path in lost):  # (the script may have dropped them)
                logger.info(f"the backup had no copy of the checkpoint {_name(lost)}")
            else:
                logger.warning(f"{_name(lost)} got lost with an earlier machine. {_ADVICE}")
                self._on_wrong_read("")
        if later := [path for path in wrong if path.exists()]:
            logger.warning(
                f"{_name(later)} is from a step after the last save, and the script has not written it again"
            )


def _find_time(path: Path) -> int:
    with suppress(OSError):
        return path.stat().st_mtime_ns
    return 0


def _name(paths: Collection[Path]) -> str:
    return repr(os.path.relpath(min(paths))) + (f" and {len(paths) - 1:,} more" if len(paths) > 1 else "")
