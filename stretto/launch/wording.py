"""Puts the messages of the lower layers into the words of ``stretto join``, where each agent is a machine."""

from __future__ import annotations

import re
from typing import Final

from stretto.launch.process_poller import LineHandler

_MESSAGE: Final = re.compile(r"(\S+ *\| )?stretto: (.*)")
_WORDS: Final = (
    (r"\. To end together, take the batches from agent\.shard\(\).*", ""),
    (r"fewer samples, as with agent\.shard\(.*?\)", "a smaller --share"),
    (r"(has joined the run) after step [\d,]+", r"\1"),  # (the agent's steps are not those of a script)
    (r"the same STRETTO_SECRET", "the same invitation"),
    (r"--min-agents\b", "--min-machines"),
    (r"\ban agent\b", "a machine"),
    (r"(?<=[ (])agent(?=s?(?:[ ,;:)?]|\. |$))", "machine"),
)
_OF_ONE_MACHINE: Final = re.compile(r"\bthis (?:machine|script)\b|^(?:the script of )?machine \d")


def speak_of_machines(line: str) -> str:
    """Return a line of output. Only messages of Stretto change.

    >>> speak_of_machines("1| stretto: agent 0 waits for agents 1, 2 in /home/agent")
    '1| stretto: machine 0 waits for machines 1, 2 in /home/agent'
    """
    for pattern, words in _WORDS if _MESSAGE.match(line) else ():
        line = re.sub(pattern, words, line)
    return line


def without_echoes(show: LineHandler) -> LineHandler:
    """Return a handler for the output of all machines. It leaves out a message that another machine has said."""
    speakers: dict[str, str] = {}

    def show_new(line: str, is_error: bool) -> None:
        found = _MESSAGE.match(line)
        if (
            not (found and found[1])
            or _OF_ONE_MACHINE.search(found[2])
            or speakers.setdefault(found[2], found[1]) == found[1]
        ):
            show(line, is_error)

    return show_new
