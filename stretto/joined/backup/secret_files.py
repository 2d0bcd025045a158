"""Finds the files that must not go into a bucket. ``Trainer`` pickles its ``hub_token`` into each checkpoint."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from typing import Final

from stretto.joined.files.output_files import Look

_SECRET_NAME: Final = re.compile(r"(token|secret|password|(api|access|account|secret)[-_]?key)$", re.IGNORECASE)
_SECRET_VALUE: Final = re.compile(r"[^<\[\s]\S{7,}")
"""A short value could be in any file, and ``--eos_token <|endoftext|>`` is no secret."""
_KNOWN_FORMS: Final = (re.compile(rb"hf_[A-Za-z0-9]{34}"), re.compile(rb"PRIVATE KEY-----"))
_SEARCHED_BYTES: Final = 16 << 20
"""Settings precede the tensors of a checkpoint, and the lines of a log."""


class SecretFinder:
    """Knows the ``given`` secrets, and the values of the variables and options that are named like secrets."""

    def __init__(self, given: Iterable[str], environ: Mapping[str, str], command: Sequence[str]) -> None:
        words = [part for word in " ".join(command).split() for part in word.split("=", 1)]
        named = [value for name, value in (*environ.items(), *pairwise(words)) if _SECRET_NAME.search(name)]
        self._secrets = {os.fsencode(value) for value in (*given, *named) if _SECRET_VALUE.fullmatch(value)}

    def has_secret(self, look: Look) -> bool:
        with look.open() as file:
            text = file.read(_SEARCHED_BYTES)
        return any(secret in text for secret in self._secrets) or any(form.search(text) for form in _KNOWN_FORMS)

    def hide(self, text: str) -> str:
        raw = os.fsencode(text)
        for secret in sorted(self._secrets, key=len, reverse=True):
            if not secret.startswith(b"--"):  # (an option that follows a flag)
                raw = raw.replace(secret, b"SECRET")
        for form in _KNOWN_FORMS:
            raw = form.sub(b"SECRET", raw)
        return raw.decode(errors="replace")
