"""Frees the space in a bucket that no backup needs, or tells the user why the provider goes on billing it."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from typing import Final

from stretto.checkpoint.filesystem import FileSystem, RemoteStore, open_file_system
from stretto.checkpoint.retries import StoreFailure
from stretto.core.logging import logger
from stretto.core.redaction import redact
from stretto.errors import StrettoError
from stretto.joined.launch import Launch

_FINISHED: Final = "finished"
"""An empty file beside the last backup of a run that has made its final model."""
_END_SECONDS: Final = 10.0
"""How long a finished run waits for its bucket. Clients of object stores may try for minutes."""


def remove_unneeded(system: FileSystem, paths: Iterable[str], *, are_files: bool = False) -> None:
    """Remove files or folders. A refusal causes only a warning, since a store that keeps everything still has backups.

    Raises:
        StoreFailure: a request has failed, and another attempt may succeed.
    """
    for path in paths:
        try:
            system.remove(path, is_file=are_files)
        except StoreFailure as e:
            if e.may_pass:
                raise
            _warn_once(
                f"this run cannot delete files in {system}, so every backup stays there and takes space. Allow "
                "deletions (on S3, s3:DeleteObject), or delete that folder after the run"
            )
            return


def has_finished(url: str, run: str) -> bool:
    """Return whether a run has recorded in its bucket that it has made its final model."""
    return _FINISHED in open_file_system(url).list_folder(run)


class BucketUpkeep:
    """What a leader does in the bucket besides writing backups. None of it can fail the run."""

    def __init__(self, launch: Launch, run: str) -> None:
        self._launch = launch
        self._location = f"{launch.bucket}/{run}"
        self._is_first_backup = True

    def after_backup(self) -> None:
        """Call it when this machine has written a backup, and still leads."""
        if self._is_first_backup:
            self._is_first_backup = False
            self._abort_uploads()
            self._remove_incomplete_backups()
            self._mention_versions()

    def close(self, *, is_finished: bool) -> None:
        """Call it when a leader ends. Unless the run has finished, the next leader may be uploading already."""
        if not (is_finished and self._launch.bucket):
            return
        thread = threading.Thread(target=self._finish, name="stretto upkeep", daemon=True)
        thread.start()
        thread.join(_END_SECONDS)

    def _finish(self) -> None:
        with suppress(StrettoError):  # (then a new run names this backup, which does no harm)
            open_file_system(self._location, is_private=True).write(_FINISHED, [])
        self._abort_uploads()

    def _abort_uploads(self) -> None:
        """A former run may have lost its leader during its first backup, so it counts even if it has none."""
        urls = dict.fromkeys((self._launch.bucket, *self._launch.former_buckets))
        for location in (self._location, *(f"{url}/{run}" for url in urls for run in self._launch.resumes)):
            try:
                open_file_system(location).abort_uploads(lambda _: True)
            except StrettoError as e:
                _warn_once(
                    f"{e}. If a leader is lost during a backup, its upload stays and takes space. Allow "
                    "s3:ListBucketMultipartUploads and s3:AbortMultipartUpload, or add a lifecycle rule that aborts "
                    "incomplete uploads"
                )
                return

    def _remove_incomplete_backups(self) -> None:
        """A former run that was lost during its first backup has left files, but no manifest that names them."""
        with suppress(StrettoError):
            system = open_file_system(self._launch.bucket)
            for run in self._launch.resumes:
                names = system.list_folder(run)
                if names and not any(name.endswith(".json") for name in names):
                    remove_unneeded(system, [run])

    def _mention_versions(self) -> None:
        with suppress(StrettoError):
            store = open_file_system(self._location)
            if isinstance(store, RemoteStore) and store.is_versioned():
                _warn_once(
                    f"{redact(self._launch.bucket)} has versioning, so it keeps every backup that this run deletes, "
                    f"and grows by up to {self._launch.backup_limit:g} GB an hour. Add a lifecycle rule that expires "
                    "noncurrent versions, unless it has one"
                )


@cache
def _warn_once(text: str) -> None:
    logger.warning(text)
