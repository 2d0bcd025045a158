"""What becomes of the files that a script replaces while it catches up, and afterward.

This is for a script that rejoins other machines. One that continues alone has the rule of ``files/rewind.py``.

A script that fast-forwards takes the run's latest weights for those of its first epochs, and may save them as its
best. So each of its steps puts the originals back. Once it has caught up, its files stand. But if it lacks its
past, such as its best loss, the first change of each earlier file leaves the original in the archive.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from subprocess import TimeoutExpired
from threading import get_ident
from typing import Any, Final

from torch.utils.data import get_worker_info

from .data.rank_data import RankData
from .files.guard import FileGuard
from .files.programs import find_files_of_call
from .files.shared_paths import share_paths
from .files.undo_log import list_open_files
from .intercept import points
from .intercept.patch import Function, assigned, replace
from .script.history.past import Past
from .shared.checkpoints import is_checkpoint_name
from .shared.features import Feature
from .shared.import_watch import when_imported

_TICK_SECONDS: Final = 0.02
"""The times of files come from a coarse clock."""
_PROGRAM_SECONDS: Final = 5.0
"""How long a script that has caught up waits for the programs that its replay has started."""


class CatchUpFiles:
    """The files of a script that may be behind the run. It tells the guard which originals to keep."""

    def __init__(self, guard: FileGuard, data: RankData, find_past: Callable[[], Past] = Past) -> None:
        self._find_past = find_past
        self._guard = guard
        self._log = guard.log
        self._data = data
        self._has_caught_up = not self._log.config.is_needed_at_once
        self._has_originals = self._log.config.is_needed_at_once
        self._has_undone = False
        self._programs: dict[Any, tuple[list[Path], ExitStack]] = {}
        """Those that a replay has started, and that may still write these files."""
        self._late_programs: dict[Any, dict[Path, float | None]] = {}
        """Those that have outlasted the replay, with the times of their files."""
        self._waiting_thread: int | None = None
        self._created: set[Path] = set()
        self._unchanged: dict[Path, float] = {}
        """The files that a replay believes to have replaced, and when the run has done that."""
        guard.before_change = self._follow
        guard.on_creation = self._note_creation
        guard.keep = self._keep
        self._paths = None if self._log.config.sharing is None else share_paths(self._log.config.sharing)

    @property
    def lacks_weights(self) -> bool:
        """Whether the script fast-forwards, so that it would save the weights of another step."""
        is_continued = self._find_past().continues_save
        return get_worker_info() is None and not (self._data.controller.orders.may_save or is_continued)

    @property
    def is_behind(self) -> bool:
        """Whether the script is at a place in its training that the run has passed."""
        return self.lacks_weights or self._data.is_repeating

    def on_step(self) -> None:
        """Call it in each optimizer step, where a script has finished its saves."""
        self._guard.first_start.on_step()
        self._end_programs()
        if self._paths is not None and self._data.controller.syncs.has_synced:
            self._paths.is_training = True
            self._paths.is_behind = lambda: self.is_behind
        self._follow()
        self._watch_late_programs()
        if self._data.controller.orders.is_fast_forwarding and not self._find_past().continues_save:
            self._guard.install()  # A script that has trained so far is behind after this step.
        if self._has_originals and self.is_behind:
            self._has_originals = False
            self._has_undone = True
            self._undo()

    def _undo(self) -> None:
        """Put back what disturbs nothing. The script may yet create a folder that it has deleted."""
        open_files = list_open_files().union(*(files for files, _ in self._programs.values()))
        has_trained = not self._data.controller.division.is_in_lockstep  # Then its model may really be the best.

        def is_wanted(path: Path) -> bool:
            is_rebuilt = self._is_private(path) and self._find_past().rebuilds(path)
            return path not in open_files and path.parent.exists() and not is_rebuilt

        with self._guard.paused():
            self._log.undo(is_wanted, keeps_changes=has_trained)

    def _is_private(self, path: Path) -> bool:
        return self._paths is None or self._paths.is_private(path)

    def _follow(self) -> None:
        has_caught_up = not self.is_behind
        if has_caught_up == self._has_caught_up or not self._data.controller.syncs.has_synced or get_worker_info():
            return
        self._has_caught_up = has_caught_up
        self._end_programs(_PROGRAM_SECONDS)
        if not has_caught_up and self._paths is not None:
            self._paths.on_falling_behind()
        if has_caught_up and self._has_undone:
            self._undo()
        self._distrust_files()
        self._watch_late_programs()
        self._guard.since = time.time()
        time.sleep(_TICK_SECONDS)
        with self._guard.paused():
            self._log.drop(self._find_past().rebuilds)
            self._log.archive_all()
            self._log.mark_caught_up(has_caught_up)

    def _note_own_write(self, path: Path) -> None:
        for times in self._late_programs.values():
            times.pop(path, None)

    def _note_creation(self, path: Path) -> None:
        self._note_own_write(path)
        if self.lacks_weights:
            self._created.add(path)

    def _distrust_files(self) -> None:
        """Tell the past which files were written too early, or were last written before the script was away.

        The former must stay, since the script may count on them. The leader's versions may yet replace both kinds.
        """
        past = self._find_past()
        created = [path for path in self._created if _find_time(path) >= self._guard.since]
        outdated = [path for path, due in self._unchanged.items() if 0 < _find_time(path) < due - _TICK_SECONDS]
        self._created = set()
        self._unchanged = {}
        past.distrust([path for path in (*created, *filter(self._is_private, outdated)) if not past.rebuilds(path)])

    def skips_save(self, path: Path) -> bool:
        """Return whether this existing model stays as it is, and note that."""
        if self.lacks_weights:
            self._unchanged[path] = self._find_past().recorded_at
        return self.lacks_weights

    def run_program(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        with self._guarding(args, kwargs), assigned(self, "_waiting_thread", get_ident()):
            return proceed(*args, **kwargs)

    def start_program(self, proceed: Function, program: Any, /, *args: Any, **kwargs: Any) -> None:
        """The script need not wait for it, so each step looks whether it has ended."""
        with ExitStack() as guarding:
            paths = [] if self._waiting_thread == get_ident() else guarding.enter_context(self._guarding(args, kwargs))
            proceed(program, *args, **kwargs)
            if paths:
                self._programs[program] = paths, guarding.pop_all()

    def _end_programs(self, seconds: float | None = None) -> None:
        """Stop guarding those that have ended. With ``seconds``, wait so long for those that have files, and stop."""
        deadline = time.monotonic() + (seconds or 0.0)
        for program, (paths, _) in list(self._programs.items()):
            with suppress(TimeoutExpired):
                program.wait(max(0.0, deadline - time.monotonic()) * any(map(os.path.isfile, paths)))
            if (program.returncode is not None or seconds is not None) and (ended := self._programs.pop(program, None)):
                ended[1].close()
                self._has_originals = True
                if program.returncode is None:
                    self._late_programs[program] = dict.fromkeys(ended[0])

    def _watch_late_programs(self) -> None:
        """What one writes after the catch-up belongs to an earlier step, and the run may have a later version."""
        for program, times in list(self._late_programs.items()):
            if program.poll() is not None:
                del self._late_programs[program]
            now = {path: _find_time(path) for path in times}
            self._find_past().distrust([path for path in now if times[path] not in (None, now[path])])
            times.update(now)

    @contextmanager
    def _guarding(self, args: Any, kwargs: Any) -> Iterator[list[Path]]:
        """A program may replace any file that the script names, as ``cp last.pt best.pt`` does. Yield those."""
        if not (self.lacks_weights and self._data.controller.division.is_in_lockstep):
            yield []
            return
        earlier = {*self._unchanged, *self._created}
        named = (path for path, appends in find_files_of_call(args, kwargs, earlier.copy).items() if not appends)
        paths = [path for path in named if not (os.access(path, os.X_OK) or path.suffix in (".py", ".sh"))]
        for path in paths:
            self._guard.before_write(path, keeps_content=True)
        times = {path: _find_time(path) for path in paths if path not in earlier}
        try:
            yield paths
        finally:
            for path in (path for path, before in times.items() if _find_time(path) == before):
                self._unchanged.pop(path, None)
                self._created.discard(path)

    def _keep(self, path: Path) -> None:
        self._note_own_write(path)
        if not self._has_caught_up:
            self._has_originals = True
            self._log.add(path)
            if self.is_behind:
                self._unchanged[path] = self._find_past().recorded_at
        elif not (self._find_past().is_whole or (self._knows_checkpoints and any(map(is_checkpoint_name, path.parts)))):
            self._log.add_to_archive(path)

    @property
    def _knows_checkpoints(self) -> bool:
        """Whether a framework knows its best checkpoint: from the leader, or from the one that it has loaded."""
        training = self._data.controller.training
        return training.is_run_by_trainer and (training.division.is_in_lockstep or bool(training.recipe.checkpoint))


def guard_files(guard: FileGuard, data: RankData, find_past: Callable[[], Past]) -> None:
    if guard.log.config.protects_all:
        _guard_compiled_writers(guard, skips_save=lambda _: False)
        return
    files = CatchUpFiles(guard, data, find_past)
    _guard_compiled_writers(guard, files.skips_save)
    points.PROGRAM.set(Feature.FILE_GUARD, files.run_program)
    points.PROGRAM_START.set(Feature.FILE_GUARD, files.start_program)
    points.STEP_END.set(Feature.FILE_GUARD, files.on_step)
    points.NEW_OPTIMIZER.set(Feature.FILE_GUARD, lambda _: guard.end_setup())


def _guard_compiled_writers(guard: FileGuard, skips_save: Callable[[Path], bool]) -> None:
    """Cover the usual writers of models, which raise no audit event."""
    sharing = guard.log.config.sharing

    def save(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        target = args[1] if len(args) > 1 else kwargs.get("f", kwargs.get("filename"))
        if isinstance(target, (str, os.PathLike)) and _has_content(target) and skips_save(Path(target).resolve()):
            return None  # The next step would undo it. On a shared disk, it may be the leader's newest file.
        if sharing is None or target is None:
            guard.before_write(target)
            return original(*args, **kwargs)

        def write(name: object) -> Any:
            if len(args) > 1:
                return original(args[0], name, *args[2:], **kwargs)
            return original(*args, **kwargs | {"f" if "f" in kwargs else "filename": name})

        return share_paths(sharing).save(write, target, lambda: guard.before_write(target))

    def open_hdf5(original: Callable[..., None], file: Any, /, name: Any, *args: Any, **kwargs: Any) -> None:
        if (args[0] if args else kwargs.get("mode")) == "w":
            guard.before_write(name)
        original(file, name, *args, **kwargs)

    points.SAVE.set(Feature.FILE_GUARD, save)
    points.SCRIPTED_SAVE.set(Feature.FILE_GUARD, save)
    if sharing is not None:
        points.LOAD.set(Feature.SHARED_PATHS, share_paths(sharing).load)
    when_imported("h5py", lambda module: replace(module.File, "__init__", open_hdf5))


def _find_time(path: Path) -> float:
    with suppress(OSError):
        return path.stat().st_mtime if path.is_file() else 0.0
    return 0.0


def _has_content(path: str | os.PathLike[str]) -> bool:
    with suppress(OSError):  # (another copy may rename it meanwhile)
        return os.path.isfile(path) and os.path.getsize(path) > 0
    return False
