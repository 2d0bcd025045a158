"""Finds the files that must not go into a bucket. ``Trainer`` pickles its ``hub_token`` into each checkpoint."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from stretto.core.command_secrets import KNOWN_FORMS, find_secrets
from stretto.joined.files.output_files import Look

_KNOWN_FORMS: Final = tuple(re.compile(form.encode()) for form in KNOWN_FORMS)
_SEARCHED_BYTES: Final = 16 << 20
"""Settings precede the tensors of a checkpoint, and the lines of a log."""


class SecretFinder:
    """Knows the ``given`` secrets, and the values of the variables and options that are named like secrets."""

    def __init__(self, given: Iterable[str], environ: Mapping[str, str], command: Sequence[str]) -> None:
        self._secrets = {os.fsencode(value) for value in (*given, *find_secrets(command, environ)) if value}

    def has_secret(self, look: Look) -> bool:
        with look.open() as file:
            text = file.read(_SEARCHED_BYTES)
        return any(secret in text for secret in self._secrets) or any(form.search(text) for form in _KNOWN_FORMS)
