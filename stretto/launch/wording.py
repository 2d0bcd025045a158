"""Puts the messages of the lower layers into the words of ``stretto join``, where each agent is a machine.

A message may contain the user's paths, hosts and commands. So only whole phrases of Stretto change, never a word alone.
"""

from __future__ import annotations

import re
from typing import Final

from stretto.launch.process_poller import LineHandler

_MESSAGE: Final = re.compile(r"(\S+ *\| )?stretto: (.*)")
_NAMED_AFTER: Final = (
    ": ",
    "; ",
    r" \(",
    " for ",
    " to ",
    " of ",
    " from ",
    " because ",
    " while ",
    " or ",
    " rejected ",
)
AGENTS: Final = re.compile(
    f"(?:{'|'.join(f'(?<={words})' for words in _NAMED_AFTER)})" + r"agents? (\d+(?:, \d+)*)(?=[,;:.)]?(?: |$))"
)
"""Numbered agents in a sentence. The group has their numbers."""
_PHRASES: Final = re.compile(
    r"\b(?:(?:all|expects|one of|continues with) \d+|(?:the|no|all) other|no remaining|the number of|(?:all|of) its"
    r"|if most) agents?(?=[,;]?(?: |$))|(?:the|this) agent (?:has joined|ends,)|(?<=[:;] )an agent(?= |$)"
    r"|every agent (?:the same|its own)|there is an agent \d|is it a Stretto agent\?|all agents that had the model"
    r"|the agents must reach|(?<=, )agent \d+ is on "
)
_ADVICE: Final = {
    ". To end together, take the batches from agent.shard(), and use agent.mean() of the loss for early stopping": "",
    "fewer samples, as with agent.shard(..., balance=True)": "a smaller --share",
    "other agents have finished; set STRETTO_CHECKPOINT to resume from the last checkpoint": "others have finished",
    "the same STRETTO_SECRET": "the same invitation",
    "attach starts its agents again": "attach brings it back",
    "as --min-agents allows": "as --min-machines allows",
    "or use --min-agents": "or use --min-machines",
    "start all with --min-agents": "start all with --min-machines",
}
_OWN_STEP: Final = re.compile(r"(?<=this agent has joined the run) after step [\d,]+")
"""The steps of an agent are not those of its script."""
_DETAILS: Final = re.compile(
    "|".join(
        (
            r"(?:machine \d+|\S+) was removed from the run \(.*\); it joins again",
            r"this machine has joined the run$",
            r"training continues with \d+ machines? without a majority, because",
            r"the supervisor of \S+ is started again",
            r"\S+ cannot log in to ",
            r"machine \d+ fetches the files of ",
            r"the leader's files have come",
            r"machine .* gets no work until it has caught up$",
        )
    )
)
"""The stages of a loss or a return. The machines that train have one line for each of these events."""
_REMEMBERED: Final = 1000
_OF_ONE_MACHINE: Final = re.compile(r"\bthis (?:machine|script)\b(?!'s)|^(?:the script of )?machine \d")


def speak_of_machines(line: str) -> str:
    """Return a line of output. Only messages of Stretto change.

    >>> speak_of_machines("1| stretto: agent 0 waits for agents 1, 2 in /home/agent")
    '1| stretto: machine 0 waits for machines 1, 2 in /home/agent'
    """
    if not _MESSAGE.match(line):
        return line
    line = _OWN_STEP.sub("", line)
    for advice, own in _ADVICE.items():
        line = line.replace(advice, own)
    return AGENTS.sub(_rename, _PHRASES.sub(_rename, line))


def _rename(found: re.Match[str]) -> str:
    return found[0].replace("an agent", "a machine").replace("agent", "machine")


def briefly(show: LineHandler) -> LineHandler:
    """Return a handler for the output of all machines. It leaves out details, and what another machine has said."""
    speakers: dict[str, str] = {}

    def show_new(line: str, is_error: bool) -> None:
        found = _MESSAGE.match(line)
        if found and _DETAILS.match(found[2]):
            return
        if (
            not (found and found[1])
            or _OF_ONE_MACHINE.search(found[2])
            or speakers.setdefault(found[2], found[1]) == found[1]
        ):
            show(line, is_error)
        if len(speakers) > _REMEMBERED:
            del speakers[next(iter(speakers))]

    return show_new
