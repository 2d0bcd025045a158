"""Sends requests to :mod:`stretto.joined.result.remote` on the hosts of a run."""

from __future__ import annotations

import subprocess
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from stretto.core.decoding import decode_json
from stretto.joined.backup.store import Backup, BackupStore, ReadFile
from stretto.joined.backup.transfer import confirm, request_file, serve_files
from stretto.joined.files import output_folder
from stretto.joined.files.copy_progress import CopyProgress
from stretto.joined.files.output_folder import Copy, Stream
from stretto.joined.launcher import say
from stretto.joined.result import remote
from stretto.joined.result.remote import Ask, Offer, Request, SendBackup, SendFile, SendFolder, TakeBackup, Weights
from stretto.launch.hosts import ssh
from stretto.launch.hosts.run import Run
from stretto.launch.hosts.ssh import HostError

_KEEP_ALIVE: Final = " -o ServerAliveInterval=15"
_ANSWER_SECONDS: Final = 300.0
"""A folder on a network disk may take long to list."""


class Hosts:
    """The hosts of a run, by index. Each failure is a ``HostError``.

    Args:
        command: the ssh command; by default that of the run.
    """

    def __init__(self, run: Run, command: str | None) -> None:
        self.run = run
        self.command = command or run.ssh
        self._processes: set[subprocess.Popen[bytes]] = set()

    def interrupt(self) -> None:
        """Let the calls of other threads fail."""
        for process in list(self._processes):
            process.kill()

    def ask(self, index: int, request: Request, kind: Any) -> Any:
        with self._call(index, request, _ANSWER_SECONDS) as (reader, _):
            return decode_json(output_folder.read_greeting(reader), kind)

    def gather_offers(self) -> tuple[dict[int, Offer], dict[int, str]]:
        """Return what the hosts have of the run, and why the other hosts have not answered.

        Hosts that are gone take long to fail. So they are asked only if no present host has the final model.
        """
        offers: dict[int, Offer] = {}
        problems: dict[int, str] = {}

        def ask(index: int) -> None:
            try:
                offers[index] = self.ask(index, Ask(self.run.name, index), Offer)
            except HostError as e:
                problems[index] = str(e)

        training = {index for index, host in enumerate(self.run.hosts) if host.agents}
        ssh.for_all(ask, training & self.run.present)
        if not any(offer.holding and offer.holding.has_model for offer in offers.values()):
            ssh.for_all(ask, training - self.run.present)
        return dict(sorted(offers.items())), dict(sorted(problems.items()))

    def fetch_folder(self, index: int, offer: Offer, target: Path) -> Copy:
        progress = CopyProgress(f"fetching the result from {self.run.hosts[index].name}", say)
        with progress, self._call(index, SendFolder(offer.folder, offer.foreign)) as (reader, writer):
            return output_folder.receive(target, reader, writer, progress)

    def fetch_weights(self, index: int, weights: Weights, target: Path) -> None:
        progress = CopyProgress(f"fetching the weights from {self.run.hosts[index].name}", say)
        staged = target.with_name(f".{target.name}.incoming")
        with progress, self._call(index, SendFile(weights.path)) as (reader, _):
            progress.expect(size := decode_json(output_folder.read_greeting(reader), int))
            try:
                output_folder.receive_bytes(reader, staged, size, progress)
                staged.replace(target)
            finally:
                staged.unlink(missing_ok=True)

    @contextmanager
    def open_backup(self, request: SendBackup) -> Iterator[tuple[Backup | None, ReadFile, Callable[[], None]]]:
        """Yield the host's backup, a function that reads its files, and one that confirms their arrival."""
        with self._call(request.index, request) as (reader, writer):
            backup = decode_json(output_folder.read_greeting(reader), Backup | None)
            yield backup, partial(request_file, reader, writer), partial(confirm, writer)

    def send_backup(self, index: int, backup: Backup, store: BackupStore) -> None:
        progress = CopyProgress(f"sending the backup to {self.run.hosts[index].name}", say)
        progress.expect(sum(entry.size for entry in backup.files.values()))
        with progress, self._call(index, TakeBackup(self.run.name, index, backup)) as (reader, writer):
            serve_files(backup, lambda entry: progress.count(store.read(entry)), reader, writer)

    @contextmanager
    def _call(self, index: int, request: Request, seconds: float | None = None) -> Iterator[tuple[Stream, Stream]]:
        name = self.run.hosts[index].name
        try:
            with self._connect(index, seconds) as (reader, writer):
                writer.write(msgspec.json.encode(request) + b"\n")
                writer.flush()
                yield reader, writer
        except msgspec.MsgspecError as e:
            raise HostError(name, "it has another version of Stretto", "install the same one on all machines") from e
        except OSError as e:
            raise HostError(name, f"on this machine, {e}" if e.errno else str(e)) from e

    @contextmanager
    def _connect(self, index: int, seconds: float | None) -> Iterator[tuple[Stream, Stream]]:
        name = self.run.hosts[index].name
        with tempfile.TemporaryFile() as errors:
            process = subprocess.Popen(self._words(index), stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors)
            assert process.stdin is not None and process.stdout is not None
            self._processes.add(process)
            try:
                with process.stdout, _deadline(seconds, process.kill):
                    yield process.stdout, process.stdin
            except ConnectionError as e:
                code = _end(process)
                errors.seek(0)
                raise ssh.explain(name, code, errors.read().decode(errors="replace") or str(e)) from e
            finally:
                _end(process)
                self._processes.remove(process)

    def _words(self, index: int) -> list[str]:
        host = self.run.hosts[index]
        script = f"cd {ssh.quote(host.folder)} 2>/dev/null; exec {ssh.quote(host.python)} -P -m {remote.__name__}"
        if ssh.is_here(self.run, index):
            return ["sh", "-c", f"cd; {script}"]
        words, destination = ssh.login(self.command + _KEEP_ALIVE * ssh.is_openssh(self.command), host.name)
        return [*words, destination, ssh.in_shell(script)]


@contextmanager
def _deadline(seconds: float | None, interrupt: Callable[[], None]) -> Iterator[None]:
    timer = threading.Timer(seconds or threading.TIMEOUT_MAX, interrupt)
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()


def _end(process: subprocess.Popen[bytes]) -> int:
    assert process.stdin is not None
    with suppress(OSError):
        process.stdin.close()
    with suppress(subprocess.TimeoutExpired):
        process.wait(2)
    process.kill()
    return process.wait()
