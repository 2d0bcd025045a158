"""Checkpoints are written in the background while training continues. Failures are reported."""

from __future__ import annotations

import errno
from threading import Timer
from types import SimpleNamespace

import pytest
import torch
from places import RUN, Messages, Unreliable, opened, part_of

from stretto.checkpoint import CheckpointStorage, Keep, unflatten
from stretto.checkpoint.background_writer import BackgroundWriter
from stretto.checkpoint.manifest import Part, create_part
from stretto.checkpoint.naming import CheckpointName
from stretto.checkpoint.state_tree import flatten
from stretto.errors import DataError


def test_training_continues_while_a_checkpoint_is_written() -> None:
    storage = opened("unreliable://background")
    state = {"w": torch.zeros(1000)}
    writer = BackgroundWriter(storage)
    Unreliable.gate.clear()
    writer.submit(create_part(1, 0, 1, shared=flatten(state), own=flatten({})))
    assert writer.busy
    state["w"] += 1
    Unreliable.gate.set()
    writer.wait()
    assert not writer.busy
    assert unflatten(*storage.shared(storage.at_step(1)))["w"].sum() == 0


def test_no_agent_skips_its_part_while_it_writes_another() -> None:
    writer = BackgroundWriter(opened("unreliable://slow"))
    Unreliable.gate.clear()
    writer.submit(part_of(1, 0, 1))
    Timer(0.05, Unreliable.gate.set).start()
    writer.submit(part_of(2, 0, 1))
    writer.wait()
    assert [name.step for name in opened("unreliable://slow").names()] == [2, 1]


def test_a_warning_names_the_newest_complete_checkpoint_when_it_gets_old(monkeypatch: pytest.MonkeyPatch) -> None:
    clock, messages = SimpleNamespace(monotonic=lambda: 1.0), Messages()
    monkeypatch.setattr("stretto.checkpoint.background_writer.time", clock)
    storage = opened("memory://old", warn=messages)
    writer = BackgroundWriter(storage, interval=30.0)
    for step in range(1, 13):
        clock.monotonic = lambda step=step: 30.0 * step
        writer.submit(part_of(step, 0, 2))
        writer.wait()
        if step in (1, 2, 10, 11):  # (the other agent cannot write in between)
            storage.write(part_of(step, 1, 2))
    assert [message.partition(":")[0] for message in messages] == [
        f"the newest complete checkpoint is of step 2, and misses {age} s of training" for age in (120, 210)
    ]


def test_the_last_checkpoint_is_tried_again_at_the_end_and_its_failure_is_raised() -> None:
    storage = opened("unreliable://last")
    writer = BackgroundWriter(storage)
    Unreliable.errors += [OSError(errno.ENOSPC, "No space left on device")] * 2
    writer.submit(part_of(1, 0, 1))
    with pytest.raises(DataError, match="No space left"):
        writer.finish()
    writer.finish()
    assert storage.at_step(1).step == 1


@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "No space left on device"), ValueError("odd")])
def test_a_failed_checkpoint_is_reported_and_the_next_is_tried(error: Exception) -> None:
    messages = Messages()
    storage = opened("unreliable://full", warn=messages)
    writer = BackgroundWriter(storage)
    for step in (1, 2, 3):
        if step == 2:
            Unreliable.errors += [error] * (1 if isinstance(error, OSError) else 4)
        writer.submit(part_of(step, 0, 1))
        writer.wait()
        newest = storage.latest()
        assert newest is not None and newest.step == (1 if step == 2 else step)
    assert writer.failed == 1
    assert "the checkpoint of step 2 was not written" in messages[0] and "(1 failed so far)" in messages[0]


def test_missing_memory_for_the_copy_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def full(self: Part, **_: bool) -> Part:
        raise RuntimeError("not enough memory")

    messages = Messages()
    monkeypatch.setattr(Part, "copy", full)
    writer = BackgroundWriter(opened("memory://x", warn=messages))
    writer.submit(part_of(1, 0, 1))
    assert writer.failed == 1 and "not enough memory" in messages[0]


def test_the_first_agent_deletes_old_checkpoints_and_reports_failures() -> None:
    messages = Messages()
    writer = BackgroundWriter(opened("unreliable://prune", keep=Keep(last=1), warn=messages))
    for step in (1, 2, 3):
        writer.submit(part_of(step, 0, 1))
        writer.wait()
    assert [n.step for n in opened("unreliable://prune").names()] == [3]

    class Stuck(CheckpointStorage):
        def prune(self) -> list[CheckpointName]:
            raise DataError("cannot remove it")

    writer = BackgroundWriter(Stuck("memory://stuck", run=RUN, warn=messages))
    writer.submit(part_of(1, 0, 1))
    writer.wait()
    assert messages == ["old checkpoints take more space than they need: cannot remove it"] and not writer.failed
