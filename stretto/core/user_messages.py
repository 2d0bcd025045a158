"""Messages to the user, as values: each kind has its fields, and writes its sentence in the words of a command.

:func:`report` sends the value to the launcher of this process, through a pipe of its own. The launcher knows the hosts,
and decides by the kind whether and when the sentence is shown. Without a launcher, the sentence is logged.
"""

from __future__ import annotations

import json
import logging
from typing import ClassVar, Union

import msgspec

from stretto.core.logging import logger
from stretto.core.words import Words, own_words
from stretto.core.world import FIRST_SERVER
from stretto.hooks.shared.launcher_pipe import PIPE_VARIABLE as PIPE_VARIABLE
from stretto.hooks.shared.launcher_pipe import is_shown_by_default, send_to_launcher


class UserMessage(msgspec.Struct, frozen=True, tag=True, tag_field="kind"):
    """The base class of all kinds. Define them in this module, so that the launcher knows them."""

    level: ClassVar[int] = logging.INFO

    @property
    def is_detail(self) -> bool:
        """Whether ``stretto join`` shows it only on request, because another line sums up the event."""
        return False

    def describe(self, words: Words) -> str:
        """Return the sentence."""
        raise NotImplementedError

    def __str__(self) -> str:
        return self.describe(own_words())


def report(message: UserMessage | str) -> None:
    """Tell the user something. A plain sentence will do if no command has to reword, delay or hide it."""
    if isinstance(message, str):
        logger.info(message)
        return
    is_default = is_shown_by_default(message.level)
    is_for_launcher = is_default or isinstance(message, ModelLost)
    was_sent = is_for_launcher and send_to_launcher(msgspec.to_builtins(message))
    if not (was_sent and is_default):
        logger.log(message.level, str(message))


def decode(line: str) -> UserMessage:
    """Return the message that a process has sent.

    Raises:
        ValueError: the line is no message.
    """
    kinds = Union[tuple(UserMessage.__subclasses__())]  # type: ignore[valid-type]  # noqa: UP007
    message: UserMessage = msgspec.convert(json.loads(line), kinds)
    return message


class WaitingToStart(UserMessage, frozen=True):
    """A process has reached the coordinator, and others have not. ``refused`` says why one was turned away."""

    label: int
    is_server: bool
    missing: tuple[int, ...]
    address: str
    refused: str = ""

    def describe(self, words: Words) -> str:
        name = words.name(self.label, is_server=self.is_server)
        text = f"{name} waits for {words.names(self.missing) or 'the others'} to join at {self.address}"
        if any(label >= FIRST_SERVER for label in self.missing):
            text += "; run the same command on every machine of the cluster file, or start them with stretto server"
        if self.refused:
            text += f" ({self.refused})"
        return text + words.locate(self.missing)


class Votes(msgspec.Struct, frozen=True):
    """The count of a vote without a majority, and the number of ``agents`` that could train on."""

    present: int
    total: int
    needed: int
    agents: int


class TrainingWaits(UserMessage, frozen=True):
    """The training cannot go on without the ``missing`` processes.

    Attributes:
        votes: the count, if their votes are needed.
        needs_model: whether only they have the model. With neither, they have yet to report their progress.
        attempts: labels, each with the reason why the latest call to it has failed.
        silent_gateways: the addresses of the gateways, if none of them answers.
    """

    missing: tuple[int, ...]
    votes: Votes | None = None
    needs_model: bool = False
    attempts: tuple[tuple[int, str], ...] = ()
    silent_gateways: tuple[str, ...] = ()

    def describe(self, words: Words) -> str:
        reasons = [f"{words.name(label)}: {reason}" for label, reason in self.attempts]
        if reasons and self.silent_gateways:
            reasons.append(f"no gateway answers at {', '.join(self.silent_gateways)}")
        attempts = f". The latest attempts: {'; '.join(reasons)}" if reasons else ""
        return f"training waits for {self._describe_need(words)}{attempts}{words.locate(self.missing)}"

    def _describe_need(self, words: Words) -> str:
        names = words.names(self.missing)
        if (votes := self.votes) is not None:
            return (
                f"{names}: {votes.present} of {votes.total} votes are present, {votes.needed} are needed; start them "
                f"again, or use {words.min_agents_option} {votes.agents}"
            )
        if not self.needs_model:
            return f"{names} to report its progress"
        if len(self.missing) > 1:
            return f"one of {names}: no other process has the model; start them again"
        return f"{names}: no other process has the model; start it again"


class ModelLost(UserMessage, frozen=True):
    """All ``holders`` of the model have died. The launcher gets this however the user has configured the logger."""

    holders: tuple[int, ...]

    def describe(self, words: Words) -> str:
        return (
            f"training cannot continue: all {words.agents} that had the model have failed and were restarted "
            f"({words.names(self.holders)}); start the whole run again"
        )


class MinorityContinues(UserMessage, frozen=True):
    """So many ``agents`` train on without a majority: the user allows it, or else the others were given up."""

    agents: int
    is_allowed: bool

    @property
    def is_detail(self) -> bool:
        return not self.is_allowed

    def describe(self, words: Words) -> str:
        noun = words.agents if self.agents > 1 else words.agent
        why = f"as {words.min_agents_option} allows" if self.is_allowed else "because the others will not return"
        return f"training continues with {self.agents} {noun} without a majority, {why}"


class LeftEarly(UserMessage, frozen=True):
    """Some agents have ended before the others. Unless they were stopped, the script may have a mistake."""

    left: tuple[int, ...]
    training: tuple[int, ...]
    were_stopped: bool

    def describe(self, words: Words) -> str:
        text = f"{words.names(self.left)} left while {words.names(self.training)} continued to train"
        if self.were_stopped or words.is_joined:
            return text
        return (
            f"{text}. To end together, take the batches from agent.shard(), and use agent.mean() of the loss for early "
            "stopping"
        )


class Slow(UserMessage, frozen=True):
    """An agent keeps the others waiting."""

    label: int
    reason: str

    def describe(self, words: Words) -> str:
        return f"{words.name(self.label)} is slow: {self.reason}{words.locate([self.label])}"


class CannotConnect(UserMessage, frozen=True):
    """Two members have no connection for data."""

    label: int
    peer: int
    reason: str

    def describe(self, words: Words) -> str:
        return (
            f"{words.name(self.label)} cannot connect to {words.name(self.peer)} ({self.reason}); both must reach the "
            f"same open port of one machine, see stretto doctor{words.locate([self.peer])}"
        )


class RemovedFromRun(UserMessage, frozen=True):
    """The others have continued without this process. ``reason`` quotes the event log, which speaks of agents."""

    label: int
    reason: str

    @property
    def is_detail(self) -> bool:
        return True

    def describe(self, words: Words) -> str:
        reason = "the others have continued without it" if words.is_joined else self.reason
        when = "as soon as it can" if self.label >= FIRST_SERVER else "at its next step"
        return f"{words.name(self.label)} was removed from the run ({reason}); it joins again {when}"


class JoinedLate(UserMessage, frozen=True):
    """This agent has received the state of the others."""

    step: int

    @property
    def is_detail(self) -> bool:
        return True

    def describe(self, words: Words) -> str:
        when = "" if words.is_joined else f" after step {self.step:,}"  # (a machine's steps are not its script's)
        return f"this {words.agent} has joined the run{when}"


# Only `stretto join` has the following kinds, so their text is in its words already.


class Detail(UserMessage, frozen=True):
    """A fact that asks nothing of the user, such as a stage of a machine's return. ``--all-output`` shows it."""

    text: str

    @property
    def is_detail(self) -> bool:
        return True

    def describe(self, words: Words) -> str:
        return self.text


class CommonWarning(UserMessage, frozen=True):
    """A problem that every machine may find. A terminal that follows them all shows it once."""

    level: ClassVar[int] = logging.WARNING
    text: str

    def describe(self, words: Words) -> str:
        return self.text


class HostWarning(UserMessage, frozen=True):
    """A problem whose cause the user has to look for on this host."""

    level: ClassVar[int] = logging.WARNING
    text: str

    def describe(self, words: Words) -> str:
        return f"{self.text} (on {words.own_host})" if words.own_host else self.text
