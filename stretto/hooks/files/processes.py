"""Lets a command run several Python processes that each train a model, as a shell script does.

The saved run is that of the latest one. After a restart, each earlier one ends before its first line, and leaves the
files and the output that it has left at first.
"""

from __future__ import annotations

import atexit
import os
import stat
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from itertools import count
from pathlib import Path
from typing import Any, Final
from zlib import crc32

from ..intercept import points
from ..intercept.entropy import ENTROPY
from ..intercept.patch import Function
from ..shared import attachments
from ..shared.attachments import Attachments
from ..shared.environment import find_changed_here
from ..shared.features import Feature
from ..shared.logging import logger
from ..shared.seeds import derive_seed
from .config import ResumeConfig
from .database_watch import DatabaseWatch
from .journal import Journal
from .rewind import RunFiles
from .shell_logs import interrupt_shell
from .watch import FileWatch

TRAIN_AGAIN: Final = "train-again"
"""The mark by which a script asks to be trained from its beginning. It has the reason."""
_TRAINED: Final = "trained-"
_VARIABLE: Final = "STRETTO_PROCESS"
_MAX_OUTPUT: Final = 1 << 20


class CommandProcess:
    """This process, as one of those of its command.

    Attributes:
        name: the same at each start of the command. The ranks of a training, and their workers, share it.
        is_child: whether ``multiprocessing`` has started it.
        number: how many other processes have trained before it.
        is_finished: whether the run has left its training behind, if it has one.
        is_later: whether its training would follow that of the saved run.
        is_known: whether it has the name of that finished training.
        obstacle: why a finished one cannot be skipped.
        may_have_others: whether the command may start several trainings.
        has_own_pipe: whether a shell script takes its output.
        describe_used: returns the digests of the variables and the files that it has read.
        on_repeated_write: gets a file that has the changes which the script repeats. It may end the script.
    """

    def __init__(self, config: ResumeConfig) -> None:
        self._config = config
        self._marks = Path(config.marks)
        self.attachments = Attachments(config.attachments)
        self.watch = FileWatch(Journal(config))
        self.files = RunFiles(self.watch.journal, self.watch.counts)
        self.is_child = _VARIABLE in os.environ and any("from multiprocessing" in word for word in sys.orig_argv[:4])
        self._is_first_rank = os.environ.get("RANK", "0") == "0"
        self.name = os.environ[_VARIABLE] = os.environ[_VARIABLE] if self.is_child else self._choose_name()
        finished = self.attachments.read(attachments.FINISHED) or []
        self._passed_over = self._pass_over(finished) if config.is_only_machine else []
        others = {name for name in os.listdir(self._marks) if name.startswith(_TRAINED)} - {_TRAINED + self.name}
        self.number = len(others) if config.is_only_machine else 0
        self.is_finished = self.number < len(finished)
        self.is_later = self.number > 0 and any((self._marks / name).stat().st_size for name in others)
        self.is_known = self.is_finished and finished[self.number] == self.name
        self.obstacle = "its arguments differ from those of its first start"
        self.may_have_others = config.is_only_machine
        self.has_own_pipe = _is_other_pipe(config.stdout)
        self.describe_used: Callable[[], dict[str, Any]] = dict
        self.on_repeated_write: Callable[[Path], None] = lambda _: None
        self.databases = DatabaseWatch(self.watch, self.number)
        self._output: list[str] = []
        self._room = _MAX_OUTPUT
        self._has_failed = False
        self._pid = os.getpid()

    def _choose_name(self) -> str:
        """The arguments name it, and its number among the processes with these arguments."""
        return self._count(f"{crc32(ascii(sys.orig_argv[1:]).encode()):08x}")

    def _pass_over(self, finished: list[str]) -> list[str]:
        """Count the earlier trainings that the shell script has skipped by itself, and return their names."""
        if not finished:
            return []
        names: list[str] = [*finished, (self.attachments.read(attachments.FILES) or {}).get("process", "")]
        earlier = names[: names.index(self.name)] if self.name in names else []
        counted = sum(name.startswith(_TRAINED) for name in os.listdir(self._marks))
        for name in (skipped := earlier[counted:]):
            (self._marks / f"{_TRAINED}{name}").touch()
        return skipped

    def _choose_seed(self) -> int:
        """Processes need different ones. Their arguments do not count, since those may have a date."""
        machine = (self.attachments.read(attachments.FIRST_START) or {}).get("machine", 0)
        program = next((word for word in sys.orig_argv[1:] if not word.startswith("-")), "")
        start = self._count(f"seed-{crc32(os.fsencode(os.path.basename(program))):08x}")
        return derive_seed(self._config.seed, machine, crc32(f"{start} {os.environ.get('RANK', '')}".encode()))

    def _count(self, key: str) -> str:
        """Return the key, with the number of this process among those that have it."""
        for number in count():
            with suppress(FileExistsError):
                (self._marks / f"{key}-{number}-{os.environ.get('RANK', '0')}").touch(exist_ok=False)
                break
        return f"{key}-{number - int(os.environ.get('TORCHELASTIC_RESTART_COUNT', '0'))}"

    def install(self) -> None:
        interrupt_shell(self._config.journal)
        for name in self._passed_over:
            if left := self.attachments.read(f"{attachments.PROCESS}-{name}"):
                self.files.show(left["files"], until=left["time"])
        if self.is_known and not self.is_child:
            self._skip()
        if not self.is_child:
            ENTROPY.install(self._choose_seed())
        self.watch.install()
        self.databases.install()
        if self._config.is_only_machine and not (self.is_child or self.is_finished):
            atexit.register(self._on_exit)
            points.EXIT.set(Feature.JOURNAL, self._exit)
            if self.has_own_pipe:
                points.TERMINAL_WRITE.add_target(sys.stdout, "write")
                points.TERMINAL_WRITE.set(Feature.JOURNAL, self._print)

    def note_training(self) -> None:
        """Call it before the first round. The mark of a finished training is empty."""
        with self.watch.paused():
            (self._marks / f"{_TRAINED}{self.name}").write_text("" if self.is_finished else "linked")

    def train_again(self, reason: str) -> None:
        """End this process. Its machine process discards the steps of its training, and starts the command again."""
        with self.watch.paused():
            for path in self.files.databases.list_fixed():
                self.on_repeated_write(path)
            (self._marks / TRAIN_AGAIN).write_text(reason, encoding="utf-8")
        os._exit(1)

    # The end of a training process

    @property
    def has_failed(self) -> bool:
        """Whether it is exiting with an error."""
        return self._has_failed or hasattr(sys, "last_value")

    def _exit(self, proceed: Function, code: object = None, /) -> None:
        self._has_failed = code not in (None, 0)
        proceed(code)

    def _print(self, proceed: Callable[[str], int], text: str, /) -> int:
        if getattr(proceed, "__self__", None) is sys.__stdout__ and self._room >= 0:
            self._output.append(text)
            self._room -= len(text)
        return proceed(text)

    def _on_exit(self) -> None:
        has_trained = (self._marks / f"{_TRAINED}{self.name}").exists()
        if not (has_trained and self._is_first_rank and os.getpid() == self._pid):
            return
        if self.has_failed or self._room < 0 or self.watch.journal.is_rewound:
            return
        self.watch.flush()
        with self.watch.paused(), suppress(OSError):
            self.files.show_left_out()
            left = {"files": self.files.describe(), "output": "".join(self._output), "time": time.time()}
            self.files.remove_left_out()
            self.attachments.write(f"{attachments.PROCESS}-{self.name}", left | {"used": self.describe_used()})
            self.watch.end_training()
            self.watch.journal.refresh()
            self.files.keep_versions()

    def _skip(self) -> None:
        """Return only if the process must run after all."""
        left: dict[str, Any] | None = self.attachments.read(f"{attachments.PROCESS}-{self.name}")
        if left is None:
            self.obstacle = "it has failed, or has printed too much into a pipe"
            return
        if changed := find_changed_here(left.get("used", {}), self._config.seed):
            self.obstacle = f"{changed} has changed"
            return
        if lost := self.files.list_lost(left["files"]):
            self.obstacle = f"{os.path.relpath(lost[0])!r} is lost"
            return
        if self._is_first_rank:
            logger.info(f"training {self.number + 1} of this command had finished, and its files are back")
            os.write(1, left["output"].encode(errors="replace"))
            self.watch.flush()  # (else a log behind the pipe would get the output twice)
            self.files.show(left["files"], until=left["time"])
        self.note_training()
        interrupt_shell(self._config.journal).begin_turn()
        os._exit(0)


def _is_other_pipe(inode: int) -> bool:
    with suppress(OSError):
        status = os.fstat(1)
        return stat.S_ISFIFO(status.st_mode) and status.st_ino != inode
    return False


@cache
def process_for(config: ResumeConfig) -> CommandProcess:
    """Return the only such object of this process, after installing it."""
    process = CommandProcess(config)
    process.install()
    return process
