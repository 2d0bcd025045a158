"""Several runs at one location: each deletes only its own checkpoints, and knows whether they were ever complete."""

from __future__ import annotations

from pathlib import Path

from places import LATER, RUN, Messages, damage, opened, write_all

from stretto.checkpoint import Keep
from stretto.checkpoint.naming import CheckpointName
from stretto.checkpoint.saver import Saver


def test_runs_at_one_location_do_not_delete_each_others_checkpoints(where: str) -> None:
    first, second = opened(where, keep=Keep(last=1)), opened(where, run=LATER, keep=Keep(last=1))
    for run in (first, second):
        run.record_origin(None)
    for step in (1, 2):
        write_all(first, step, 2)
        write_all(second, step, 2)
    assert first.prune() == [CheckpointName(RUN, 1, 2)] and second.prune() == [CheckpointName(LATER, 1, 2)]
    assert first.names() == [CheckpointName(LATER, 2, 2), CheckpointName(RUN, 2, 2)]
    assert first.other_trainings(LATER) == [RUN]
    messages = second.warn
    assert isinstance(messages, Messages) and len(messages) == 1 and "another training also saves at" in messages[0]


def test_a_run_deletes_old_checkpoints_of_runs_that_it_continues(where: str) -> None:
    last = "20290101T000000-00000001"
    starts = [opened(where, run=run, keep=Keep(last=2)) for run in (RUN, LATER, last)]
    before = None
    for step, storage in enumerate(starts, 1):
        storage.record_origin(before)
        write_all(storage, step, 1)
        before = CheckpointName(storage.run, step, 1)
    assert starts[2].prune() == [CheckpointName(RUN, 1, 1)]
    assert sorted(starts[2].file_system.list_folder("")) == [LATER, last]
    assert starts[2].other_trainings(last) == []


def test_unfinished_checkpoints_are_distinguished_from_damaged_ones(where: str) -> None:
    storage = opened(where)
    storage.record_origin(None)
    write_all(storage, 1, 1)
    name = CheckpointName(RUN, 2, 2)
    for torn in (f"{name}/part-0.safetensors", f"{name}/part-0.json"):
        storage.file_system.write(torn, [b"half"])
    assert storage.was_complete(name), "another one of its run was"
    storage.file_system.remove(f"{RUN}/whole")
    assert not storage.was_complete(name)
    damage(storage, f"{CheckpointName(RUN, 1, 1)}/part-0.json", 40)
    assert storage.was_complete(CheckpointName(RUN, 1, 1))
    storage.file_system.remove(f"{RUN}/run.json")
    assert storage.was_complete(name), "older versions did not note it: better to ask"


def test_an_active_run_keeps_the_checkpoint_that_another_continued_from(where: str) -> None:
    first, second = opened(where), opened(where, run=LATER, keep=Keep(last=1))
    first.record_origin(None)
    write_all(first, 1, 1)
    second.record_origin(CheckpointName(RUN, 1, 1))
    write_all(second, 2, 1)
    write_all(first, 2, 1)
    assert second.prune() == [] and second.other_trainings(LATER) == [RUN]


def test_a_run_that_an_agent_joins_keeps_the_checkpoints_of_another_branch(where: str) -> None:
    """The agent's host has trained to step 40 by itself. The others have continued from step 10."""
    joined = f"20290101T000000-00000001-{RUN.rpartition('-')[2]}"
    before, storage = opened(where), opened(where, run=joined, keep=Keep(last=1))
    before.record_origin(None)
    for step in (10, 40):
        write_all(before, step, 1)
    storage.record_origin(None, {RUN: 10})
    write_all(storage, 12, 1)
    assert storage.prune() == [CheckpointName(RUN, 10, 1)] and storage.other_trainings(joined) == []


def test_a_group_that_was_ahead_saves_again_after_a_merge_and_keeps_what_it_had(where: str) -> None:
    messages: list[str] = []
    saver = Saver(str(where), 1.0, Keep(last=1), messages.append)
    saver.join_run(RUN, {})
    saver.save(100, 0, 1, {}, {})
    saver.return_to(50)
    for step in (60, 70):
        saver.save(step, 0, 1, {}, {})
    saver.finish()
    assert opened(where).names() == [CheckpointName(RUN, 70, 1)]
    assert "part-0.json" in opened(where).file_system.list_folder(f"{CheckpointName(RUN, 100, 1)}.dropped-at-50")
    assert len(messages) == 1 and "step-000000000100-of-1" in messages[0]


def test_an_agent_that_joins_slowly_leaves_the_newer_checkpoints_of_the_others_alone(tmp_path: Path) -> None:
    saver = Saver(str(tmp_path), 1.0, Keep(), print)
    saver.note_existing()
    write_all(opened(str(tmp_path)), 70, 1)
    saver.join_run(RUN, {})
    saver.return_to(50)
    assert saver.find_checkpoint()[0] == CheckpointName(RUN, 70, 1)
