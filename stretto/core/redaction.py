"""Keeps the secrets in addresses out of messages, logs and events.

An address can hold a secret before its host (``ftp://me:secret@host``) and in its options (``?sasl.password=secret``,
or the signature of a presigned URL). Nobody can list the names of all secret options, so no option is shown.
"""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import unquote, unquote_plus

_HIDDEN: Final = "…"
_HOST: Final = r"(?:\[[^\]]*\]|[^:/?@,]*)(?::\d+)?"
_WITHOUT_USER: Final = re.compile(rf"{_HOST}(?:,{_HOST})*(?:/[^?@]*)?\?[\w.-]+=.*", re.DOTALL)
"""Hosts, a path and options. An ``@`` in these options does not end a password."""
_BUCKET_AND_PATH: Final = re.compile(r"[^:@?]*/[^:?]*")
"""An address without a colon, in whose path an ``@`` does not end a password."""
_SECRET_OPTION: Final = re.compile(r"pass|pwd|secret|token|key|sig|credential|auth|jaas", re.IGNORECASE)
_NEXT_IN_CHAIN: Final = re.compile(r"(::(?=[\w+.-]+://))")
"""Separates the addresses in a chain of fsspec, such as ``zip://a::ftp://me:secret@host/a.zip``."""
_SHORTEST_SECRET: Final = 3
"""Shorter secrets are hidden only as a part of their address: they also occur in ordinary words."""


def redact(address: str, text: str | None = None) -> str:
    """Return an address without its user, password and options. A path is returned as it is.

    Args:
        text: return this text instead, without the secrets of ``address``. It is for the error messages of clients,
            which may quote any part of the address. Raise the new error ``from None``, or the traceback shows the old.

    >>> redact("ftp://me:secret@host/run"), redact("kafka://host:9092/clicks?sasl.password=secret")
    ('ftp://…@host/run', 'kafka://host:9092/clicks?…')
    >>> redact("http://me:secret@host/", "nonnumeric port: 'secret@host'")
    "nonnumeric port: '…@host'"
    """
    pieces = [_split_off_secrets(piece) for piece in _NEXT_IN_CHAIN.split(address)]
    if text is None:
        return "".join(shown for shown, _ in pieces)
    secrets = {form for _, found in pieces for raw in found for form in (raw, unquote(raw), unquote_plus(raw))}
    text = text.replace(address, redact(address))
    for secret in sorted(secrets, key=len, reverse=True):
        if len(secret) >= _SHORTEST_SECRET:
            text = text.replace(secret, _HIDDEN)
    return text


def _split_off_secrets(address: str) -> tuple[str, list[str]]:
    """Return what may be shown of one address, and its secrets. These may contain ``/``, ``?`` and ``@`` unescaped."""
    scheme, separator, rest = address.partition("://")
    if not separator:
        return address, []
    user = ""
    has_user = not _BUCKET_AND_PATH.fullmatch(rest)
    while has_user and "@" in rest and not _WITHOUT_USER.fullmatch(rest):
        piece, at, rest = rest.partition("@")
        user += piece + at
    place, _, query = rest.partition("?")
    password = user.removesuffix("@").split(":", 1)[-1]  # (a token may take the place of the user)
    options = [option.partition("=") for option in query.split("&")]
    secrets = [password, *re.split("[/?#@:]", password), query]  # (a client may take a piece for the port)
    secrets += [value for name, _, value in options if _SECRET_OPTION.search(name)]
    return f"{scheme}://{f'{_HIDDEN}@' if user else ''}{place}{f'?{_HIDDEN}' if query else ''}", secrets
