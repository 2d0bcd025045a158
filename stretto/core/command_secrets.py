"""Finds the tokens and passwords in a user's command, and shows the command without them."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Mapping, Sequence
from typing import Final

from stretto.errors import UsageError

KNOWN_FORMS: Final = (r"hf_[A-Za-z0-9]{34}", r"PRIVATE KEY-----")
_IN_COMMANDS: Final = (r"gh[pousr]_\w{30,}", r"\b(github_pat_|sk-)[\w-]{30,}")
"""The tokens of GitHub and OpenAI."""
_PLACEHOLDER: Final = "SECRET"
_SECRET_NAME: Final = re.compile(
    r"(token|secret|passw(or)?d|passphrase|bearer|(api|access|account|secret)[-_]?key)$", re.IGNORECASE
)
_SECRET_VALUE: Final = re.compile(r"(?!--|\$\{?[A-Z_]+\b)[^<\[\s]\S{7,}")
"""A short value could be in any text. The next option, ``$HF_TOKEN`` and ``<|endoftext|>`` are no secrets."""
_AMBIGUOUS_NAME: Final = re.compile(r"(key|wandb|auth|pass|sig|signature)$", re.IGNORECASE)
_RANDOM_VALUE: Final = re.compile(r"(?=[A-Za-z]*\d)[A-Za-z\d]{16}")
"""Tells the value of ``--wandb_key`` from that of ``--text_key``."""
_NAME_AND_VALUE: Final = re.compile(r"""(?<![\w-])([\w-]+)(?=["']?[=:\s]\s*(?:"([^"]*)"|'([^']*)'|(\S+)))""")
_URL_PASSWORD: Final = re.compile(r"://(?:[^\s/:@]*:|(?=(?:[\w-]{20,}|SECRET)@))([^\s/]+)@")
"""A token may also stand in place of the user."""


def find_secrets(command: Sequence[str], environ: Mapping[str, str]) -> set[str]:
    """Return the values of the options and variables that are named like secrets, and the passwords in URLs."""
    return {value for name, value in (*environ.items(), *_named_values(command)) if _is_secret(name, value)}


def hide_secrets(command: Sequence[str]) -> list[str]:
    """Return the words with a placeholder for each secret."""
    longest_first = sorted(find_secrets(command, os.environ), key=len, reverse=True)
    secret = re.compile("|".join([*map(re.escape, longest_first), *KNOWN_FORMS, *_IN_COMMANDS]))
    return [secret.sub(_PLACEHOLDER, word) for word in command]


def line_to_paste(start: Sequence[str], command: Sequence[str]) -> str:
    """Return a line for a shell: ``start`` as it is, and the command without its secrets."""
    shown = hide_secrets(command)
    line = shlex.join([*start, *shown]) + f"  # fill in {_PLACEHOLDER}" * (shown != list(command))
    return os.fsencode(line).decode(errors="replace")


def check_filled_in(command: Sequence[str]) -> None:
    """Refuse a line that was pasted with its placeholder. Its script might fail only at the final upload."""
    for name, value in _named_values(command):
        if value == _PLACEHOLDER and (_SECRET_NAME.search(name) or _AMBIGUOUS_NAME.search(name)):
            raise UsageError(
                f"{name} is still {_PLACEHOLDER}, which Stretto prints instead of a token or password. Replace each "
                f"{_PLACEHOLDER} in the command with your own value"
            )


def _named_values(command: Sequence[str]) -> list[tuple[str, str]]:
    """A word may itself be a command, a URL or JSON."""
    line = " ".join(command)
    named = [(name, "".join(value)) for name, *value in _NAME_AND_VALUE.findall(line)]
    return named + [("a URL's password", value) for value in _URL_PASSWORD.findall(line)]


def _is_secret(name: str, value: str) -> bool:
    is_key = _AMBIGUOUS_NAME.search(name) and _RANDOM_VALUE.search(value)
    return bool((is_key or _SECRET_NAME.search(name)) and _SECRET_VALUE.fullmatch(value))
