"""The invitation: one word with all that a machine needs to join a run."""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from stretto.errors import UsageError
from stretto.launch.environment import parse_coordinators
from stretto.transport import addresses

VARIABLE: Final = "STRETTO_INVITATION"
MAX_MACHINES: Final = 1024
_SCHEME: Final = "stretto://"
_FORM: Final = re.compile(rf"{_SCHEME}([^/\s]+)/([0-9]{{1,5}})/([\w-]{{16,}})")
_MAX_FILE_BYTES: Final = 4096


@dataclass(frozen=True, slots=True)
class Invitation:
    """``addresses``: where machines of the run listen, separated by commas."""

    addresses: str
    machines: int
    secret: str = field(repr=False)

    @property
    def text(self) -> str:
        """With the secret."""
        return f"{_SCHEME}{self.addresses}/{self.machines}/{self.secret}"


def check_addresses(given: tuple[str, ...]) -> tuple[str, ...]:
    """Return the values of ``--address`` if they can stand in an invitation."""
    for one in given:
        if not re.fullmatch(r"[\w.:%\[\]-]+", one):
            raise UsageError(f"--address {one}: give a name or an IP address, and a port if it is mapped: HOST:PORT")
    return given


def with_port(address: str, port: int) -> str:
    """Add the port to an address that has none.

    >>> with_port("a", 1), with_port("a:2", 1), with_port("fd00::1", 1)
    ('a:1', 'a:2', '[fd00::1]:1')
    """
    with suppress(UsageError):
        return addresses.join(*addresses.split(address))
    return addresses.join(address.strip("[]"), port)


def read_invitation(given: str) -> Invitation:
    """Return the invitation that is given itself, or as the path of a file. No message repeats what was given.

    Raises:
        UsageError: it is neither.
    """
    text = given if given.startswith(_SCHEME) else _read_file(given)
    found = _FORM.search(text)
    if found is None:
        raise UsageError(
            f"the invitation is not complete; it has the form {_SCHEME}HOST:PORT/MACHINES/SECRET, as `stretto join "
            "--machines N` prints it on the first machine"
        )
    return Invitation(",".join(parse_coordinators(found[1])), int(found[2]), found[3])


def _read_file(path: str) -> str:
    try:
        with Path(path).open("rb") as file:
            data = file.read(_MAX_FILE_BYTES)
    except OSError, ValueError:
        raise UsageError(
            f"what stands before -- is no invitation ({_SCHEME}...) and no file that can be read; write `stretto join "
            "INVITATION -- COMMAND`, or begin a run with --machines, --hosts or --local"
        ) from None
    return data.decode("utf-16" if data[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8", "replace")
