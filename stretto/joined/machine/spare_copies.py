"""Brings the saved run of a machine that trains alone to its spares. No step and no round waits for the network."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec
import torch

from stretto.checkpoint.state_tree import dtype_named
from stretto.core.decoding import decode_json
from stretto.core.logging import logger
from stretto.core.storages import byte_view
from stretto.errors import StrettoError
from stretto.joined.files.output_folder import Stream
from stretto.joined.machine.disk_tensors import DiskTensors
from stretto.joined.machine.output import FileService
from stretto.joined.saved.header import decode_header, encode_header
from stretto.joined.saved.run import SavedRun

_MIN_SECONDS: Final = 2.0
_MAX_SECONDS: Final = 600.0
_AT_RISK: Final = 0.02
"""Between these limits, this part of the time so far lies between two copies."""
_BUSY: Final = 0.1
"""Within the same limits, the copies of all spares use the trainer's link for this part of the time."""
_QUIET_FAILURES: Final = 10
"""The first ones may only mean that the trainer is lost, which the run is about to say."""
_CHUNK_BYTES: Final = 1 << 20
_Kinds = list[tuple[tuple[int, ...], str]]


class SpareCopies:
    """Both ends of the copies, on the machine with this label.

    Args:
        freeze: returns this machine's last copy on tensors that stay as they are, unless it is that of the given step.
        on_copy: is called with each copy that has come, and with the label of its sender.

    Attributes:
        latest: the last copy that has come.
    """

    def __init__(
        self,
        label: int,
        disk: DiskTensors,
        freeze: Callable[[int], SavedRun | None],
        on_copy: Callable[[SavedRun, int], None],
    ) -> None:
        self._disk = disk
        self._freeze = freeze
        self._on_copy = on_copy
        self._source: int | None = None
        self._spares = 1
        self._closed = threading.Event()
        self._due_at = 0.0
        self.latest: SavedRun | None = None
        self._service = FileService("copies", label, self._send)
        threading.Thread(target=self._fetch_when_due, name="stretto spare", daemon=True).start()

    def close(self) -> None:
        self._source = None
        self._closed.set()
        self._service.close()

    def follow(self, source: int | None, spares: int) -> None:
        """Fetch from the machine with this label, as one of so many spares. With None, fetch nothing."""
        if source != self._source:
            self._due_at = 0.0
        self._source = source
        self._spares = spares

    def _send(self, stream: Stream) -> None:
        if (saved := self._freeze(int(stream.readline()))) is None:
            stream.write(b"\n")
            return
        kinds = [(tuple(x.shape), str(x.dtype).removeprefix("torch.")) for x in saved.tensors]
        stream.write(encode_header(saved.header) + b"\n" + msgspec.json.encode(kinds) + b"\n")
        for x in saved.tensors:
            for chunk in byte_view(x).split(_CHUNK_BYTES):
                stream.write(chunk.numpy().data)

    def _receive(self, known_step: int, stream: Stream) -> SavedRun | None:
        stream.write(b"%d\n" % known_step)
        stream.flush()
        if (line := stream.readline()) == b"\n":
            return None
        header = decode_header(line)
        kinds = decode_json(stream.readline(), _Kinds)
        likes = [torch.empty(shape, dtype=dtype_named(name), device="meta") for shape, name in kinds]
        saved = SavedRun(header, self._disk.empty_like(likes))
        for x in saved.tensors:
            for chunk in byte_view(x).split(_CHUNK_BYTES):
                if len(data := stream.read(len(chunk))) < len(chunk):
                    raise OSError("the connection has ended")
                chunk.numpy().data[:] = data
        return saved

    def _fetch_when_due(self) -> None:
        created = time.monotonic()
        failures = 0
        while not self._closed.wait(_MIN_SECONDS / 4):
            if (source := self._source) is None or (begun := time.monotonic()) < self._due_at:
                continue
            try:
                self._fetch(source)
                failures = 0
            except (OSError, StrettoError, msgspec.MsgspecError) as e:
                failures += 1
                if failures == _QUIET_FAILURES:
                    logger.warning(
                        f"this spare gets no copy of the run ({e}), and keeps trying. If the machine that trains is "
                        "lost, the run goes back further; check the network and the free disk space"
                    )
            now = time.monotonic()
            pause = max(_AT_RISK * (now - created), (now - begun) * (self._spares / _BUSY - 1))
            is_repeated = failures or source != self._source
            self._due_at = now + (_MIN_SECONDS if is_repeated else min(_MAX_SECONDS, max(_MIN_SECONDS, pause)))

    def _fetch(self, source: int) -> None:
        known_step = -1 if self.latest is None else self.latest.header.state.global_step
        saved = self._service.call(source, partial(self._receive, known_step))
        if saved is not None and self._source == source:
            self._on_copy(saved, source)
            self.latest = saved
