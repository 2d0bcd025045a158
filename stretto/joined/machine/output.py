"""Serves and fetches folders through the gateways of the run. No round waits for that."""

from __future__ import annotations

import hmac
import os
import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from stretto.core.logging import logger
from stretto.errors import NetworkError
from stretto.joined.files import output_folder
from stretto.joined.files.copy_progress import CopyProgress
from stretto.joined.files.output_folder import Copy, Stream
from stretto.membership.standing import load_gateways
from stretto.transport.addresses import split
from stretto.transport.dialing import call
from stretto.transport.gateway_lines import GatewayLines
from stretto.transport.handshake import ANYONE, TIMEOUT, Claim, Handshake, Purpose, authenticate
from stretto.transport.sockets import configure
from stretto.transport.tls import make_certificate

_ATTEMPTS: Final = 6
_SILENT_SECONDS: Final = 900.0
"""The sender waits for a step of its script, which may be evaluating."""


class FileService:
    """One kind of files of the machine with this label. ``send`` answers a call of another machine."""

    def __init__(self, kind: str, label: int, send: Callable[[Stream], None]) -> None:
        self._kind = kind.encode()
        self._secret = os.environ["STRETTO_SECRET"]
        self._certificate = make_certificate()
        self._uid = self._uid_of(label)
        self._send = send
        self._lines = GatewayLines(self._uid, self._secret, _gateways, self._on_call)
        self._lines.start()

    def close(self) -> None:
        self._lines.close()

    def _uid_of(self, label: int) -> int:
        """It is negative, so that gateways do not take this service for a member of the run."""
        return -(1 << 30) - int.from_bytes(hmac.digest(self._secret.encode(), self._kind, "sha256")[:3]) * 32 - label

    def _on_call(self, _: Purpose, sock: socket.socket) -> None:
        threading.Thread(target=self._serve, args=(sock,), name="stretto output", daemon=True).start()

    def _serve(self, plain: socket.socket) -> None:
        plain.settimeout(TIMEOUT)
        with suppress(OSError, ValueError, NetworkError), plain, self._certificate.wrap_server(plain) as sock:
            claim = Claim(Purpose.LINK, 0, self._uid, ANYONE)
            binding = self._certificate.binding(sock)
            authenticate(sock, Handshake(self._secret, claim, is_dialer=False, binding=binding))
            sock.settimeout(_SILENT_SECONDS)
            with sock.makefile("rwb") as stream:
                self._send(stream)

    def fetch(
        self,
        source: Callable[[], int],
        folder: Path,
        make_room: Callable[[], object] = lambda: None,
        *,
        request: bytes = b"",
        may_replace: Callable[[bytes], bool] | None = None,
        declined: Path | None = None,
    ) -> Copy:
        """Copy the folder of the machine whose label ``source`` returns. See :func:`output_folder.receive`.

        Raises:
            OSError: several attempts have failed.
        """

        def talk(stream: Stream) -> Copy:
            with CopyProgress(f"fetching {folder}", logger.info) as progress:
                stream.write(request)
                stream.flush()
                return output_folder.receive(folder, stream, stream, progress, make_room, may_replace, declined)

        return self.call_until_done(source, talk)

    def call_until_done[T](self, source: Callable[[], int], talk: Callable[[Stream], T]) -> T:
        """The same as :meth:`call`, with several attempts."""
        causes = []
        for attempt in range(_ATTEMPTS):
            time.sleep(attempt / 2)
            try:
                return self.call(source(), talk)
            except OSError as e:
                causes.append(str(e))
        raise OSError("; ".join(dict.fromkeys(causes)))

    def call[T](self, label: int, talk: Callable[[Stream], T]) -> T:
        """Return what ``talk`` makes of a connection to the same service of the machine with this label."""
        with self._connect(label) as sock, sock.makefile("rwb") as stream:
            configure(sock)
            sock.settimeout(_SILENT_SECONDS)
            return talk(stream)

    def _connect(self, label: int) -> socket.socket:
        claim = Claim(Purpose.LINK, 0, self._uid, self._uid_of(label))
        for relays, address in ((relays, address) for relays in (False, True) for address in _gateways()):
            with suppress(OSError, NetworkError):
                sock = socket.create_connection(split(address), 3.0)
                return call(sock, self._secret, claim, make_certificate, address, encrypts=True, may_relay=relays)[0]
        raise OSError("it cannot be reached")


def _gateways() -> Sequence[str]:
    return load_gateways(Path(os.environ["STRETTO_STATE"])) or (os.environ["STRETTO_COORDINATOR"],)
