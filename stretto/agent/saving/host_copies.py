"""Checkpoints on hosts that have no folder in common: each folder gets complete ones.

The shared state is the same on all agents, so it need not be sent. The first agent of each folder, its *keeper*, writes
all parts, and gets the agents' own states while they train on
(:mod:`stretto.communicator.session.checkpoint_transfer`). At a start, the newest checkpoint of any folder is sent to
the folders that lack it. So a run resumes as long as one disk is left.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import astuple
from typing import Any, Final, NamedTuple

import torch

from stretto.checkpoint import packing
from stretto.checkpoint.filesystem import LocalFolder
from stretto.checkpoint.manifest import OwnStates, to_stream
from stretto.checkpoint.naming import CheckpointName, training_of
from stretto.checkpoint.retries import StoreFailure
from stretto.checkpoint.run_records import Lineage, leads_to
from stretto.checkpoint.saver import Saver
from stretto.checkpoint.state_tree import flatten
from stretto.communicator import Communicator
from stretto.communicator.session.checkpoint_transfer import TransferPlan
from stretto.core.world import name_of
from stretto.errors import DataError
from stretto.training.peers import MAX_BYTES, Peers
from stretto.training.position import Position

_SEARCH: Final = "the search for a checkpoint"
_SAVING: Final = "a checkpoint for hosts without a shared folder"
_SENT: Final = f"the end of {_SAVING}"


class Exchange(NamedTuple):
    """The own states that an agent is to write, if any, and the ranks of their agents in the order of their arrival."""

    order: list[int]
    own_states: OwnStates | None


class _Finding(NamedTuple):
    """The newest checkpoint in a folder, as the first agent of this folder reports it."""

    label: int
    newest: CheckpointName | None
    error: str
    is_unknown: bool
    """Whether the folder could not be read, so that it may have a newer checkpoint than all others."""
    lineage: Lineage
    """That of a run which continues from this checkpoint."""


class _MembersChanged(Exception):
    """An agent was lost, so the search for a checkpoint begins again."""


class HostCopies:
    """One agent's part in it. All agents call :meth:`survey`, :meth:`restore` and :meth:`exchange` together.

    Args:
        label: the number that the launcher gave to this agent.
        notify: shows a message to the user.

    Attributes:
        is_needed: whether any agent of the run lacks the folder of the others.
    """

    def __init__(
        self,
        position: Position,
        peers: Peers,
        communicator: Communicator | None,
        label: int,
        notify: Callable[[str], None],
    ) -> None:
        self._position, self._peers, self._label, self._notify = position, peers, label, notify
        self._communicator, self.is_needed = communicator, False
        self._folder_id = ""
        self._members = position.members
        """The agents with which :meth:`restore` has begun."""

    def survey(self, folder: LocalFolder) -> None:
        """Find out whether all agents see the same folder. An agent that joins a running training learns nothing."""
        probe = self._peers.choose_text(f".probe-{secrets.token_hex(8)}")
        if probe is None:
            return
        with suppress(DataError):  # (check_writable() reports it)
            self._folder_id = folder.claim(probe)
        self.is_needed = len(set(filter(None, self._peers.gather(self._folder_id, _SEARCH)))) > 1
        with suppress(DataError):
            folder.remove(probe)

    def restore(self, saver: Saver, folder: LocalFolder) -> None:
        """Give each folder the newest checkpoint that any of them has.

        Raises:
            DataError: no checkpoint can be read, the folders have those of different runs, or a folder cannot be
                written. All agents raise the same error.
        """
        while self._peers.choose_text(_SEARCH) is not None:  # (None: this agent was cut off, and joins later)
            self._members = self._position.members
            with suppress(_MembersChanged):
                self._restore(saver, folder)
                return

    def exchange(self, folder_id: str, own_state: dict[str, Any] | None, *, is_new: bool) -> Exchange | None:
        """Begin to send this agent's own state to the first agent of each folder. None: an agent was lost meanwhile.

        The previous exchange has ended, and its states were read.

        Args:
            folder_id: identifies the folder of this agent; "" if it has none.
            own_state: None if this agent has nothing worth saving. Then no agent writes anything.
            is_new: False if this agent has written a checkpoint of this step already.
        """
        assert self._communicator is not None
        members, rank = self._position.members, self._position.rank
        stream = [] if own_state is None else to_stream(flatten(own_state))
        offers = self._gather_among(members, [folder_id, is_new, sum(map(len, stream))], _SAVING)
        if offers is None:
            return None
        folder_ids, are_new, sizes = zip(*offers, strict=True)
        firsts = [folder_ids.index(found) for found in dict.fromkeys(folder_ids) if found]
        keepers = [members[first] for first in firsts if are_new[first]]
        order = [*range(rank, len(members)), *range(rank)]  # (so that keepers ask different agents at a time)
        if not (keepers and all(sizes)):
            return Exchange(order, None)
        senders = tuple((members[i], sizes[i]) for i in order) if members[rank] in keepers else ()
        plan = TransferPlan(self._communicator.last_round, senders, tuple(keepers))
        incoming = self._communicator.checkpoint_transfers.start(plan, stream)
        return Exchange(order, incoming if senders else None)

    @property
    def is_sending(self) -> bool:
        """Whether this agent still sends or receives own states."""
        return self._communicator is not None and self._communicator.checkpoint_transfers.is_running

    def hurry(self) -> None:
        """Let the present transfer no longer pause for the training."""
        if self._communicator is not None:
            self._communicator.checkpoint_transfers.hurry()

    def wait(self) -> None:
        """Wait until this agent has sent and received all own states, or an agent was lost."""
        if self._communicator is not None:
            self._communicator.checkpoint_transfers.wait()

    def wait_together(self) -> bool:
        """Wait until all agents have done that. Return False if an agent was lost."""
        members = self._position.members
        self.wait()
        return self._gather_among(members, None, _SENT) is not None

    def is_member(self) -> bool:
        """Return False if the others have gone on without this agent. All agents call this together."""
        return self._peers.sum([0], _SAVING) is not None

    def release(self) -> float:
        """The exchange has ended, and its states were read. Return for how many seconds it has used the network."""
        return self._communicator.checkpoint_transfers.release() if self._communicator is not None else 0.0

    def close(self) -> None:
        """This agent has left the run."""
        self.is_needed = False
        if self._communicator is not None:
            self._communicator.checkpoint_transfers.abandon()

    def _gather_among(self, members: tuple[int, ...], value: Any, call: str) -> list[Any] | None:
        parts = self._peers.gather_bytes(packing.pack_new(value), call)
        if parts is None or len(parts) != len(members) or self._position.members != members:
            return None
        return [*map(packing.unpack, parts)]

    def _restore(self, saver: Saver, folder: LocalFolder) -> None:
        folder_ids = self._gather(self._folder_id)
        keeps = folder_ids.index(self._folder_id) == self._position.rank
        findings = self._search(saver, keeps=keeps)
        source = _choose_source(findings, folder)
        if self._position.rank == 0:
            for error in filter(None, (finding.error for finding in findings)):
                self._notify(f"{error}. The run resumes from the copy of another host")
            self._notify(
                f"the agents have no directory {folder} in common, so each of their {len(findings)} directories gets "
                "complete checkpoints; the run can resume from any of them"
            )
            for other in _other_branches(findings, source):
                self._notify(
                    f"{name_of(other.label)} has the checkpoint {other.newest}, from which the newest one does not "
                    "descend. The run neither uses nor deletes it"
                )
        lacking = [finding.label for finding in findings if source is not None and finding.newest != source.newest]
        if source is None or source.newest is None or not lacking:
            return
        if self._position.rank == 0:
            receivers = ", ".join(map(name_of, lacking))
            self._notify(f"{name_of(source.label)} sends the checkpoint of step {source.newest.step:,} to {receivers}")
        error = self._send(saver, folder, source, receives=self._label in lacking)
        if error := next(filter(None, self._gather(error and f"{name_of(self._label)}: {error}")), ""):
            raise DataError(f"the checkpoint of step {source.newest.step:,} could not be copied to all hosts. {error}")

    def _search(self, saver: Saver, *, keeps: bool) -> list[_Finding]:
        """Return what each folder has. ``keeps``: whether this agent is the first one of its folder."""
        reports = self._gather(self._report(saver) if keeps else None)
        return [_Finding(label, name and CheckpointName(*name), *rest) for label, name, *rest in filter(None, reports)]

    def _report(self, saver: Saver) -> list[Any]:
        """Return the fields of this folder's :class:`_Finding`, as plain values."""
        try:
            newest, skipped = saver.find_checkpoint()
            lineage = saver.lineage_of(newest)
        except DataError as e:
            return [self._label, None, f"{name_of(self._label)}: {e}", isinstance(e, StoreFailure), {}]
        for name, reason in skipped.items():
            self._notify(f"{name_of(self._label)}: its copy of the checkpoint {name} is skipped: {reason}")
        return [self._label, newest and list(astuple(newest)), "", False, lineage]

    def _send(self, saver: Saver, folder: LocalFolder, source: _Finding, *, receives: bool) -> str:
        """Copy the files of a checkpoint. Return why this agent could not; it takes part in all exchanges anyway."""
        name, sends, errors, sizes = source.newest, source.label == self._label, list[str](), dict[str, int]()
        assert name is not None
        with _collect_error(errors):
            if receives:
                saver.record_copy(name, source.lineage)
            sizes = folder.list_folder(str(name)) if sends else {}
        sizes = next(filter(None, self._gather(sizes)), {})
        for kind in ("frozen.safetensors", "safetensors", "json"):  # (a manifest says that its part is complete)
            for file in (f"part-{part}.{kind}" for part in range(name.parts)):
                if file not in sizes and kind.startswith("frozen"):
                    continue
                read = _read_pieces(folder, f"{name}/{file}", errors) if sends else iter(())
                pieces = self._broadcast(read, sizes.get(file, 0))
                if receives and not errors:
                    with _collect_error(errors):
                        folder.write(f"{name}/{file}", pieces)
                for _ in pieces:
                    pass
                self._gather(None)  # (ends the copying if an agent was lost)
        return errors[0] if errors else ""

    def _broadcast(self, pieces: Iterator[bytes], nbytes: int) -> Iterator[bytes]:
        """Yield on all agents the pieces that one of them has. End early if the members change."""
        for start in range(0, nbytes, MAX_BYTES):
            count = min(MAX_BYTES, nbytes - start)
            own = torch.frombuffer(bytearray(next(pieces, b"")[:count].ljust(count, b"\0")), dtype=torch.uint8)
            chosen = self._peers.choose_first(own, _SEARCH)
            if chosen is None or self._position.members != self._members:
                return
            yield chosen.numpy().tobytes()

    def _gather(self, value: Any) -> list[Any]:
        values = self._peers.gather(value, _SEARCH)
        if self._position.members != self._members or len(values) != len(self._members):
            raise _MembersChanged
        return values


def _choose_source(findings: list[_Finding], folder: LocalFolder) -> _Finding | None:
    """Return the finding with the newest checkpoint; None if the training begins."""
    for finding in findings:
        if finding.is_unknown:
            raise DataError(finding.error)
    found = [(finding.newest, finding) for finding in findings if finding.newest is not None]
    if len({training_of(name.run) for name, _ in found}) > 1:
        raise DataError(
            f"the hosts have checkpoints of different runs in {folder}: "
            f"{', '.join(f'{name.run} at {name_of(finding.label)}' for name, finding in found)}. Keep only one "
            "run's checkpoints there, or choose another checkpoint directory"
        )
    if found:
        newest, source = max(found, key=lambda pair: pair[0])
        for other in _other_branches(findings, source):
            if other.newest is not None and other.newest.step > newest.step:
                raise DataError(
                    f"the hosts have trained apart: in {folder}, {name_of(other.label)} has {other.newest}, and "
                    f"{name_of(source.label)} has {newest}, which was saved later and has fewer steps. Nothing was "
                    "changed: move one of the two run folders elsewhere, and the run resumes from the other"
                )
        return source
    for finding in findings:
        if finding.error:
            raise DataError(finding.error)
    return None


def _other_branches(findings: list[_Finding], source: _Finding | None) -> list[_Finding]:
    """Return the findings whose checkpoint has steps that did not lead to the checkpoint of ``source``."""
    lineage = source.lineage if source is not None else {}
    return [one for one in findings if one.newest is not None and not leads_to(one.newest, lineage)]


def _read_pieces(folder: LocalFolder, path: str, errors: list[str]) -> Iterator[bytes]:
    with _collect_error(errors), folder.open(path) as file:
        while piece := file.read(MAX_BYTES):
            yield piece


@contextmanager
def _collect_error(errors: list[str]) -> Iterator[None]:
    try:
        yield
    except DataError as e:
        errors.append(str(e))
