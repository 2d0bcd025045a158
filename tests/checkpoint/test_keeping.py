"""Which checkpoints are kept and which are deleted."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from places import LATER, RUN, content_of, counter, damage, opened, part_of, shared, write_all

from stretto.checkpoint import CheckpointStorage, Keep
from stretto.checkpoint.naming import CheckpointName
from stretto.checkpoint.state_tree import checksum
from stretto.errors import UsageError


def test_the_last_checkpoints_stay_and_outdated_incomplete_ones_are_deleted(where: str) -> None:
    storage = opened(where, keep=Keep(last=2, every=10))
    for step in (8, 10, 12, 14):
        write_all(storage, step, 2)
    storage.write(part_of(13, 0, 2))
    storage.write(part_of(15, 0, 2))
    assert [n.step for n in storage.prune()] == [13, 8]
    assert [n.step for n in storage.names()] == [15, 14, 12, 10]
    assert storage.prune() == []
    assert all(checksum(*storage.shared(storage.at_step(s))) == checksum(*shared(s)) for s in (10, 12, 14))


def test_old_checkpoints_of_an_earlier_run_are_deleted_with_their_folder(where: str) -> None:
    write_all(opened(where), 1, 2)
    storage = opened(where, run=LATER, keep=Keep(last=1))
    storage.record_origin(CheckpointName(RUN, 1, 2))
    storage.write(part_of(2, 0, 2))
    assert storage.prune() == []
    storage.write(part_of(2, 1, 2))
    storage.prune()
    assert list(storage.file_system.list_folder("")) == [LATER]


def test_a_damaged_checkpoint_does_not_count_as_kept(where: str) -> None:
    storage = opened(where, keep=Keep(last=1))
    write_all(storage, 1, 2)
    write_all(storage, 2, 2)
    damage(storage, f"{CheckpointName(RUN, 2, 2)}/part-1.json", 40)
    assert storage.prune() == []
    newest = storage.latest()
    assert newest is not None and newest.step == 1


fates = st.sampled_from(["whole", "whole", "whole", "no manifest", "half a manifest", "half the tensors", "nothing"])


@given(st.lists(st.tuples(fates, fates), min_size=1, max_size=6), st.integers(1, 3), st.sampled_from([None, 2]))
def test_the_newest_complete_checkpoint_is_found_and_kept_after_any_failures(
    histories: list[tuple[str, str]], last: int, every: int | None
) -> None:
    where = f"memory://histories-{next(counter)}"
    storage = opened(where, keep=Keep(last, every))
    for step, history in enumerate(histories, 1):
        for part, fate in enumerate(history):
            if fate != "nothing":
                storage.write(part_of(step, part, 2))
                _leave(storage, CheckpointName(RUN, step, 2), part, fate)
        whole = [s for s, h in enumerate(histories[:step], 1) if set(h) == {"whole"}]
        expected = whole[-1] if whole else None
        for _ in range(2):
            found = storage.latest()
            assert (found.step if found else None) == expected
            storage.prune()
        there = {n.step for n in storage.names()}
        assert set(whole[-last:]) <= there
        torn = {s for s, h in enumerate(histories[:step], 1) if {"no manifest", "half the tensors", "nothing"} & set(h)}
        assert not expected or not {s for s in there & torn if s < expected}


def _leave(storage: CheckpointStorage, name: CheckpointName, part: int, fate: str) -> None:
    """Write what a process leaves that dies before its part is complete."""
    manifest, tensors = f"{name}/part-{part}.json", f"{name}/part-{part}.safetensors"
    for path in {"no manifest": [manifest], "half the tensors": [manifest, tensors]}.get(fate, []):
        content = content_of(storage, path)
        storage.file_system.remove(path)
        if path == tensors:
            storage.file_system.write(path, [content[:50]])
    if fate == "half a manifest":
        storage.file_system.write(manifest, [content_of(storage, manifest)[:50]])


@pytest.mark.parametrize(("last", "every"), [(0, None), (-1, None), (1, 0)])
def test_keep_requires_at_least_one_checkpoint(last: int, every: int | None) -> None:
    with pytest.raises(UsageError, match="since one checkpoint must stay"):
        Keep(last, every)


def test_other_files_at_the_location_are_not_touched(tmp_path: Path) -> None:
    (tmp_path / "notes").mkdir()
    (tmp_path / "notes" / "step-one.txt").write_text("hello")
    (tmp_path / "README").write_text("mine")
    storage = opened(str(tmp_path), keep=Keep(last=1))
    write_all(storage, 1, 1)
    write_all(storage, 2, 1)
    assert [n.step for n in storage.names()] == [2, 1]
    storage.prune()
    assert sorted(os.listdir(tmp_path)) == sorted(["README", RUN, "notes"])
