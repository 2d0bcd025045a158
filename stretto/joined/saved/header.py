"""The header of a saved run, and its translation to and from the structs of the file."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from inspect import get_annotations
from pathlib import Path
from typing import IO, Any, Final, Literal

import msgspec
from msgspec import Struct

from stretto.core.decoding import decode_json
from stretto.hooks.messages.data import Reading
from stretto.hooks.messages.leader import CallbackFile, Decision, OwnHistory, RecordPiece, TrainingHistory
from stretto.hooks.messages.rounds import ATTACHMENT, Buffer, StateTensor
from stretto.hooks.shared.assignments import Assignment
from stretto.hooks.shared.reasons import Cause, because
from stretto.joined.protocol.divisions import division_of, sync_mode_of
from stretto.joined.protocol.equal_inputs import Comparison
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.ledger import Ledger, Mark, Reader, Shard
from stretto.joined.protocol.machine_use import MachineUse
from stretto.joined.protocol.replicas import ReplicaProgress, state_after_resume
from stretto.joined.protocol.reporting.reasons import explain
from stretto.joined.protocol.run_state import Cadence, RunConfig, RunState
from stretto.joined.protocol.sharing import AllReduceState, PlanState, ProbedLink, QuantizationCheck, Sharing
from stretto.joined.saved import format as saved

type Worth = tuple[bool, int]
"""Whether a state is complete, and its step. A resume takes the greatest."""
NOTHING: Final[Worth] = (False, -1)


class Header(Struct, frozen=True, kw_only=True):
    """Everything in a saved run but its tensors.

    Attributes:
        strategy: the present one.
        blocks: for each of the first tensors, the index of its slot. The blocks of a slot are its rows, in order.
        buckets: the blocks that each state of the outer optimizer is about.
        outer: describes these states, which have the next tensors; see :func:`stretto.checkpoint.state_tree.flatten`.
        machine: the number of the machine that has saved it.
        names: of the parameters, by their places in the optimizers.
        buffers: the small buffers of that machine's script, by name.
        optimizer: describes the last tensors, which have the bytes of the scripts' optimizer state.
        history: what the scripts and their framework remember.
        reads: the record of a plain loop.
    """

    config: RunConfig
    state: RunState
    strategy: str
    blocks: list[int]
    buckets: list[list[int]]
    outer: str
    machine: int | None = None
    names: dict[str, str] = {}
    buffers: dict[str, Buffer] = {}
    optimizer: list[StateTensor] | None = None
    history: TrainingHistory | None = None
    reads: list[RecordPiece] = []

    @property
    def worth(self) -> Worth:
        return self.is_complete, self.total_steps

    @property
    def total_steps(self) -> int:
        """Those of all trainings of the command."""
        return self.state.earlier_steps + self.state.global_step

    @property
    def has_attachments(self) -> bool:
        return any(entry.name.startswith(ATTACHMENT) for entry in self.optimizer or ())

    @property
    def is_complete(self) -> bool:
        """Whether it has all that a resume needs of a script. With local steps, that is only the history."""
        if sync_mode_of(self.config, self.state).is_synchronous:
            return self.optimizer is not None
        if not division_of(self.config).fast_forwards:
            return True
        if self.history is not None:
            return self.history.global_step >= self.state.global_step
        own = self.state.of(self.machine)
        return own.round == self.state.round and not own.is_behind


_SAVED_TYPES: Final[dict[type, type]] = {
    Header: saved.SavedHeader,
    RunConfig: saved.SavedConfig,
    Slot: saved.SavedSlot,
    Buffer: saved.SavedBuffer,
    StateTensor: saved.SavedStateTensor,
    TrainingHistory: saved.SavedHistory,
    OwnHistory: saved.SavedOwnHistory,
    CallbackFile: saved.SavedCallbackFile,
    RecordPiece: saved.SavedRecordPiece,
    RunState: saved.SavedState,
    Cadence: saved.SavedCadence,
    ReplicaProgress: saved.SavedReplica,
    Decision: saved.SavedDecision,
    Ledger: saved.SavedLedger,
    Shard: saved.SavedShard,
    Reader: saved.SavedReader,
    Mark: saved.SavedMark,
    Reading: saved.SavedReading,
    Comparison: saved.SavedComparison,
    Sharing: saved.SavedSharing,
    Assignment: saved.SavedAssignment,
    AllReduceState: saved.SavedAllReduce,
    MachineUse: saved.SavedMachineUse,
}
_PROTOCOL_TYPES: Final = {in_file: kind for kind, in_file in _SAVED_TYPES.items()}


def encode_header(header: Header) -> bytes:
    return msgspec.json.encode(_to_saved(header))


def decode_header(data: bytes) -> Header:
    header: Header = _from_saved(decode_json(data, saved.SavedHeader))
    return header


def read_header(path: Path) -> Header:
    """Return the header of a saved run. That needs no PyTorch.

    Raises:
        OSError: it cannot be read.
    """
    try:
        return decode_header(_read_metadata(path, "header").encode())
    except (msgspec.MsgspecError, ValueError, KeyError, TypeError) as e:
        raise OSError("the saved state is damaged") from e


def read_checksum(path: Path) -> str:
    """Return the checksum that a saved run claims. Raises what :func:`read_header` does."""
    return _read_metadata(path, "checksum")


def read_attachment(path: Path, header: Header, name: str) -> Any:
    """Return the JSON of an attachment; None if the saved run has no such one. That needs no PyTorch either."""
    names = [entry.name for entry in header.optimizer or ()]
    if ATTACHMENT + name not in names:
        return None
    with path.open("rb") as file:
        index = msgspec.json.decode(_read_sized(file, "little"))
        number = len(index.keys() - {"__metadata__"}) - len(names) + names.index(ATTACHMENT + name)
        file.seek(index[str(number)]["data_offsets"][0], os.SEEK_CUR)
        return json.loads(_read_sized(file, "big"))


def _read_sized(file: IO[bytes], order: Literal["little", "big"]) -> bytes:
    return file.read(min(os.fstat(file.fileno()).st_size, int.from_bytes(file.read(8), order)))


def _read_metadata(path: Path, key: str) -> str:
    with path.open("rb") as file:
        text = _read_sized(file, "little")
    try:
        return str(msgspec.json.decode(text)["__metadata__"][key])
    except (msgspec.MsgspecError, ValueError, KeyError, TypeError) as e:
        raise OSError("the saved state is damaged") from e


def _to_saved(value: Any) -> Any:
    given: dict[str, Any] = {}
    if isinstance(value, RunState):
        own = value.all_reduce
        reasons = {"obstacle": own.obstacle, "deviation": own.deviation, "fault": value.fault}
        sentences = {name: explain(reason) if reason else "" for name, reason in reasons.items()}
        given["all_reduce"] = _translate(own, _SAVED_TYPES, _to_saved, timings=(), **sentences)
    return _translate(value, _SAVED_TYPES, _to_saved, **given)


def _from_saved(value: Any) -> Any:
    given: dict[str, Any] = {}
    if isinstance(value, saved.SavedMachineUse):  # A resumed run measures its steps anew.
        return MachineUse(trainer=value.trainer, is_undivided=value.is_undivided)
    if isinstance(value, saved.SavedAllReduce):
        given["obstacle"] = because(Cause.SAVED, value.obstacle) if value.obstacle else None
        given["deviation"] = because(Cause.SAVED, value.deviation) if value.deviation else None
        if value.fault:
            given["deviation"] = because(Cause.SAVED_FAULT, value.fault)
        # A resumed run finds these anew.
        given |= {
            "bits": 0,
            "covered_steps": 1,
            "seconds": {},
            "least_bits": 0,
            "late_sums": 0,
            "link": ProbedLink(),
            "plan": PlanState(),
            "check": QuantizationCheck(),
            "usual_norm": 0.0,
            "suspects": {},
            "slices_unknown_loss": False,
        }
    elif isinstance(value, saved.SavedConfig):
        given["disabled_shortcuts"] = ()
    elif isinstance(value, saved.SavedState):
        given |= {"datasets": (), "has_several_datasets": False, "restored_round": 0, "discard_limit": 0}
        given["is_new"] = False
    elif isinstance(value, saved.SavedSharing):
        given |= {"has_own_loop": False, "skips_batches": False, "calls_before_admission": 0, "whole_until": 0}
        given |= {"has_whole_metrics": False, "lasting_estimates": ""}
    elif isinstance(value, saved.SavedStateTensor):
        given |= {"checksum": 0, "is_averaged": False}
    elif isinstance(value, saved.SavedAssignment):
        given["is_whole"] = False
    elif isinstance(value, saved.SavedHistory):
        given["first_log"] = 0
    elif isinstance(value, saved.SavedReplica):
        given["state"] = state_after_resume(is_stalled=value.is_stalled, is_behind=value.is_behind)
    return _translate(value, _PROTOCOL_TYPES, _from_saved, **given)


def _translate(value: Any, types: dict[type, type], translate_item: Callable[[Any], Any], **given: Any) -> Any:
    """Copy a value into its counterpart in ``types``, which gets the ``given`` fields as they are.

    A field that the value lacks raises an error. It never silently gets its default.
    """
    if (counterpart := types.get(type(value))) is not None:
        names = get_annotations(counterpart).keys() - given.keys()
        return counterpart(**given, **{name: translate_item(getattr(value, name)) for name in names})
    if isinstance(value, dict):
        return {key: translate_item(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return type(value)(map(translate_item, value))
    return value
