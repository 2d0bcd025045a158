"""The record layer of data connections between machines: AES-256-GCM, modeled on TLS 1.3 (RFC 8446 §5 and §7). No I/O.

    length u32 · ciphertext of that length · tag of 16 bytes

Each direction of a connection has its own random secret, from which HKDF derives a key and an IV. A record's nonce is
the IV XOR its sequence number, and its length is the associated data. So a record is accepted only unchanged, and only
at its own place in its own stream. After a fixed number of records, both ends derive the next secret from the present
one.

Unlike those of TLS, records are large, so that Python handles few of them. No record marks the end of a stream: a frame
does (:data:`stretto.transport.framing.GOODBYE`).

The receiver copies the plaintext through a buffer that stays in the core's cache. That keeps unverified bytes out of
its tensor: the library decrypts before it verifies.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import Final

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

from stretto.errors import ProtocolError

SECRET_BYTES: Final = 32
MAX_RECORD_BYTES: Final = 256 << 10
"""Of plaintext. A record is still in the core's cache when the kernel copies it, or when it is decrypted."""
RECORDS_PER_KEY: Final = 1 << 14
"""That is at most 4 GiB. TLS 1.3 allows 90 times as much (RFC 8446 §5.5)."""

_GATHERED_BYTES: Final = 16 << 10
"""Small views share a record up to this size. In a larger one, a message would wait for the bytes of later ones."""
_KEY_BYTES: Final = 32
_NONCE_BYTES: Final = 12
_TAG_BYTES: Final = 16
_HEADER: Final = struct.Struct("!I")
_OVERHEAD: Final = _HEADER.size + _TAG_BYTES
_RECORDS_PER_READ: Final = 2


class _KeySchedule:
    """The keys and nonces of one direction."""

    def __init__(self, secret: bytes) -> None:
        self._use(secret)

    def advance(self) -> tuple[AESGCM, bytes]:
        """Return the cipher and the nonce of the next record."""
        if self._sequence == RECORDS_PER_KEY:
            self._use(_expand(self._secret, b"traffic update", SECRET_BYTES))
        nonce = self._iv ^ self._sequence
        self._sequence += 1
        return self._cipher, nonce.to_bytes(_NONCE_BYTES)

    def _use(self, secret: bytes) -> None:
        self._secret = secret
        self._cipher = AESGCM(_expand(secret, b"key", _KEY_BYTES))
        self._iv = int.from_bytes(_expand(secret, b"iv", _NONCE_BYTES))
        self._sequence: int = 0


class RecordWriter:
    """Turns bytes into records."""

    def __init__(self, secret: bytes) -> None:
        self._keys = _KeySchedule(secret)
        self._gathered = _allocate(_GATHERED_BYTES)
        self._records = _allocate(2 * MAX_RECORD_BYTES)  # (with ample room for headers and tags)

    def seal(self, views: Iterable[memoryview], limit: int | None = None) -> tuple[memoryview, int]:
        """Encrypt the first bytes of ``views``, at most ``limit``. Return their records, and how many bytes they hold.

        The records must be sent before the next call reuses their memory.
        """
        room = min(limit or MAX_RECORD_BYTES, MAX_RECORD_BYTES)
        gathered = count = end = 0
        for view in views:
            part = view[: room - count]
            if gathered and gathered + len(part) > _GATHERED_BYTES:
                end = self._encrypt(self._gathered[:gathered], end)
                gathered = 0
            if len(part) > _GATHERED_BYTES:
                end = self._encrypt(part, end)
            else:
                self._gathered[gathered : gathered + len(part)] = part
                gathered += len(part)
            count += len(part)
            if count == room:
                break
        if gathered:
            end = self._encrypt(self._gathered[:gathered], end)
        return self._records[:end], count

    def _encrypt(self, plaintext: memoryview, at: int) -> int:
        """Write a record at this position, and return its end."""
        header = _HEADER.pack(len(plaintext))
        body = at + _HEADER.size
        end = body + len(plaintext) + _TAG_BYTES
        self._records[at:body] = header
        cipher, nonce = self._keys.advance()
        cipher.encrypt_into(nonce, plaintext, header, self._records[body:end])
        return end


class RecordReader:
    """Turns records into bytes. Receive into :meth:`space`, call :meth:`advance`, and read while :attr:`is_readable`.

    After an error it must not be used again.

    Attributes:
        is_readable: whether :meth:`read_into` has bytes to return.
    """

    def __init__(self, secret: bytes) -> None:
        self._keys = _KeySchedule(secret)
        self._buffer = _allocate(_RECORDS_PER_READ * (MAX_RECORD_BYTES + _OVERHEAD))
        self._start = self._end = 0
        self._record_bytes = _HEADER.size
        """The size of the record at the start, or that of a header until the header is complete."""
        self._plaintext = _allocate(MAX_RECORD_BYTES)
        self._unread = self._plaintext[:0]
        """What is left of the last verified record."""
        self.is_readable = False

    def bytes_needed(self, count: int) -> int:
        """Return how many bytes must arrive, at least, until ``count`` can be read. Call it while none can."""
        return max(count, self._record_bytes) - (self._end - self._start)

    def space(self) -> memoryview:
        """Return the memory to receive into. It is not empty unless the reader :attr:`is_readable`."""
        if self._start:
            rest = self._buffer[self._start : self._end]
            self._buffer[: len(rest)] = rest
            self._start = 0
            self._end = len(rest)
        return self._buffer[self._end :]

    def advance(self, count: int) -> None:
        """Take ``count`` bytes that were received into :meth:`space`.

        Raises:
            ProtocolError: a record has an invalid length.
        """
        self._end += count
        self._read_header()

    def read_into(self, out: memoryview) -> int:
        """Write the next bytes to ``out``, once their record is verified, and return their number.

        Raises:
            ProtocolError: a record is not the one that was sent.
        """
        if not self._unread:
            self._unread = self._decrypt()
        count = min(len(out), len(self._unread))
        out[:count] = self._unread[:count]
        self._unread = self._unread[count:]
        self._read_header()
        return count

    def _decrypt(self) -> memoryview:
        record = self._buffer[self._start : self._start + self._record_bytes]
        plaintext = self._plaintext[: len(record) - _OVERHEAD]
        cipher, nonce = self._keys.advance()
        try:
            cipher.decrypt_into(nonce, record[_HEADER.size :], record[: _HEADER.size], plaintext)
        except InvalidTag:
            raise ProtocolError("a record was changed, repeated or lost on its way") from None
        self._start += len(record)
        return plaintext

    def _read_header(self) -> None:
        available = self._end - self._start
        self._record_bytes = _HEADER.size
        if available >= _HEADER.size:
            (length,) = _HEADER.unpack_from(self._buffer, self._start)
            if not 0 < length <= MAX_RECORD_BYTES:
                raise ProtocolError(f"a record announces {length} bytes")
            self._record_bytes = length + _OVERHEAD
        self.is_readable = available >= self._record_bytes or bool(self._unread)


def _expand(secret: bytes, label: bytes, length: int) -> bytes:
    return HKDFExpand(SHA256(), length, b"stretto " + label).derive(secret)


def _allocate(nbytes: int) -> memoryview:
    """Return memory whose pages are not touched, since most connections use only the first ones."""
    return np.empty(nbytes, np.uint8).data
