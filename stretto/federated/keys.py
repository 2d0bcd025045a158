"""A key for each client, which only that client and the server know.

The server has a folder with one file ``NAME.key`` for each client, and the client gets a copy of its file. The server
reads a file whenever it checks the key, so keys can be issued and revoked while a training goes on.
"""

from __future__ import annotations

import os
import re
import secrets
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from stretto.errors import DataError, UsageError
from stretto.transport.secret import read_secret

MAX_NAME: Final = 64
_NAME: Final = rf"[A-Za-z0-9][A-Za-z0-9._-]{{0,{MAX_NAME - 1}}}"
_KEY: Final = re.compile(rf"({_NAME}):([0-9a-f]{{64}})")


@dataclass(frozen=True, slots=True)
class ClientKey:
    """The name of a client, and its secret of 256 bits."""

    name: str
    secret: str = field(repr=False)

    @classmethod
    def read(cls, path: Path) -> ClientKey:
        """Read a client's copy of its key.

        Raises:
            UsageError: the file is missing, is no key, or can be read by other users.
        """
        found = _KEY.fullmatch(read_secret(path)) if path.is_file() else None
        if found is None:
            raise UsageError(f"{path} is no key file: get one from the operator (stretto federate --issue)")
        return cls(*found.groups())


class KeyFolder:
    """The keys of all clients. Pass it to :func:`stretto.federated.serve` as ``secret``.

    Args:
        path: the folder; :meth:`issue` creates it.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = Path(path)

    def issue(self, name: str) -> Path:
        """Create a key, and return the file of which the client needs a copy.

        Raises:
            UsageError: the name is not allowed, or already has a key.
            DataError: the file cannot be written.
        """
        path = self._file(name, "key")
        try:
            self.path.mkdir(0o700, parents=True, exist_ok=True)
            if path.exists():
                raise UsageError(f"{name} already has the key {path}: revoke it before you issue another one")
            with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w", encoding="ascii") as file:
                file.write(f"{name}:{secrets.token_hex(32)}\n")
        except OSError as e:
            raise DataError(f"cannot write the key {path}: {e.strerror}") from e
        return path

    def revoke(self, name: str) -> None:
        """Make a key invalid. A server that is running disconnects the client.

        Raises:
            UsageError: the client has no key.
            DataError: the folder cannot be changed.
        """
        try:
            self._file(name, "key").replace(self._file(name, "revoked"))
        except FileNotFoundError:
            raise UsageError(f"{self.path} has no valid key for {name}: check the name and the folder") from None
        except OSError as e:
            raise DataError(f"cannot revoke the key of {name} in {self.path}: {e.strerror}") from e

    def find(self, name: str) -> ClientKey | None:
        """Return the key of a client: the valid one, or else the last that was revoked."""
        return (self._read(name, "key") or self._read(name, "revoked")) if re.fullmatch(_NAME, name) else None

    def is_valid(self, key: ClientKey) -> bool:
        """Return whether a key from :meth:`find` is valid now."""
        return self._read(key.name, "key") == key

    def _read(self, name: str, suffix: str) -> ClientKey | None:
        try:
            found = _KEY.fullmatch(self._file(name, suffix).read_text("ascii", "replace").strip())
        except FileNotFoundError:
            return None
        return ClientKey(*found.groups()) if found is not None and found[1] == name else None

    def _file(self, name: str, suffix: str) -> Path:
        if not re.fullmatch(_NAME, name):
            raise UsageError(
                f"a client with a key cannot be named {name!r}: use at most {MAX_NAME} letters, digits and . _ -, and "
                "begin with a letter or a digit"
            )
        return self.path / f"{name}.{suffix}"
