"""Incomplete and damaged checkpoints, and parts of different runs, are never read as a checkpoint."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from places import LATER, RUN, Messages, content_of, counter, damage, opened, own, part_of, shared, write_all

from stretto.checkpoint import unflatten
from stretto.checkpoint.background_writer import BackgroundWriter
from stretto.checkpoint.manifest import Part, create_part, encode_manifest
from stretto.checkpoint.naming import CheckpointName
from stretto.checkpoint.safetensors_file import StoredTensor
from stretto.checkpoint.state_tree import checksum, flatten
from stretto.errors import DataError


def test_a_damaged_tensor_is_named_and_an_older_checkpoint_is_used(where: str) -> None:
    messages = Messages()
    storage = opened(where, warn=messages)
    write_all(storage, 1)
    write_all(storage, 2)
    damage(storage, f"{CheckpointName(RUN, 2, 3)}/part-1.safetensors")
    newest = storage.latest()
    assert newest is not None and newest.step == 1
    assert f"{RUN}/step-000000000002-of-3/part-1.safetensors: tensor own.random is damaged" in messages[0]
    with pytest.raises(DataError, match=r"own\.random is damaged"):
        storage.verify(storage.at_step(2))
    with pytest.raises(DataError, match=r"own\.random is damaged"):
        storage.own(storage.at_step(2), 1)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["part-0.json", "part-0.safetensors"])
@pytest.mark.parametrize("size", [0, 1, 100])
def test_a_truncated_file_is_detected(where: str, name: str, size: int) -> None:
    messages = Messages()
    storage = opened(where, warn=messages)
    write_all(storage, 1)
    path = f"{CheckpointName(RUN, 1, 3)}/{name}"
    storage.file_system.write(path, [content_of(storage, path)[:size]])
    assert storage.latest() is None
    assert "damaged or incomplete" in messages[0] or f"has {size} bytes instead of" in messages[0]


@given(st.integers(0, 2**20), st.integers(1, 255), st.sampled_from(["json", "safetensors"]))
def test_every_flipped_bit_is_detected(at: int, mask: int, kind: str) -> None:
    where = f"memory://flipped-{next(counter)}"
    storage = opened(where)
    write_all(storage, 1, 2)
    path = f"{CheckpointName(RUN, 1, 2)}/part-1.{kind}"
    damage(storage, path, at % len(content_of(storage, path)), mask)
    found = storage.latest()
    if found is not None:  # a bit of the envelope that says nothing
        assert checksum(*storage.shared(found)) == checksum(*shared(1))
        assert [checksum(*storage.own(found, p)) for p in range(2)] == [checksum(*own(1, p)) for p in range(2)]


def test_a_file_of_another_format_is_rejected(where: str) -> None:
    messages = Messages()
    storage = opened(where, warn=messages)
    write_all(storage, 1, 1)
    path = f"{CheckpointName(RUN, 1, 1)}/part-0.json"
    storage.file_system.write(path, [json.dumps(json.loads(content_of(storage, path)) | {"format": 9}).encode()])
    assert (
        storage.latest() is None
        and "it has format 9, but this version of Stretto reads format 1; use the version that wrote" in messages[0]
    )


def test_parts_with_different_shared_state_are_rejected(where: str) -> None:
    messages = Messages()
    storage = opened(where, warn=messages)
    storage.write(part_of(1, 0, 2))
    other = flatten({"model": {}, "lr": 0.5})
    storage.write(create_part(1, 1, 2, shared=other, own=own(1, 1)))
    assert storage.latest() is None and "its parts 0 and 1 contain different shared state" in messages[0]


@pytest.mark.parametrize(
    ("kind", "key", "is_readable"),
    [("Loose", "stateful", True), ("Loose", "shards", False), ("Other", "stateful", False)],
)
def test_parts_of_local_steps_may_differ_in_schedulers_but_not_in_the_ledger(tmp_path, kind, key, is_readable):
    storage = opened(str(tmp_path), warn=Messages())
    for part in range(2):
        storage.write(create_part(1, part, 2, shared=flatten({"beside": kind, key: [part]}), own=own(1, 1)))
    assert (storage.latest() is not None) == is_readable


def test_an_object_never_gets_the_count_of_one_agent_and_the_tensor_of_another(tmp_path):
    storage = opened(str(tmp_path), warn=Messages())
    for part in range(2):
        tree = {"beside": "Loose", "stateful": [{"count": part, "sum": torch.tensor(part)}]}
        storage.write(create_part(1, part, 2, shared=flatten(tree), own=own(1, 1)))
    assert storage.latest() is None


def test_parts_of_asynchronous_agents_may_differ_in_plain_values_only(where: str) -> None:
    storage = opened(where, warn=Messages())
    for step, size in (1, 2), (2, 3):
        for part, tree in enumerate([{"w": torch.ones(2), "epoch": 0}, {"w": torch.ones(size), "epoch": 1}]):
            storage.write(
                replace(create_part(step, part, 2, shared=flatten(tree), own=own(1, 1)), is_asynchronous=True)
            )
    found = storage.latest()
    assert found.name.step == 1 and unflatten(*storage.shared(found))["epoch"] == 0


def test_a_part_stored_under_another_number_is_detected(where: str) -> None:
    messages = Messages()
    storage = opened(where, warn=messages)
    write_all(storage, 1, 2)
    folder = CheckpointName(RUN, 1, 2)
    for kind in ("json", "safetensors"):
        storage.file_system.write(f"{folder}/part-1.{kind}", [content_of(storage, f"{folder}/part-0.{kind}")])
    assert storage.latest() is None and "the manifest of its part 1 is that of part 0 of 2 of step 1" in messages[0]


def test_parts_of_two_runs_never_mix_and_the_later_run_is_newer(where: str) -> None:
    first, second = opened(where), opened(where, run=LATER)
    write_all(first, 9, 2)
    write_all(second, 5, 2)
    first.write(part_of(10, 0, 2))
    second.write(part_of(10, 1, 2))
    newest = first.latest()
    assert newest is not None and newest.name == CheckpointName(LATER, 5, 2)


def test_an_agent_killed_while_writing_leaves_no_usable_checkpoint(tmp_path: Path) -> None:
    storage = opened(str(tmp_path))
    write_all(storage, 1, 1)
    pid = os.fork()
    if pid == 0:

        def dying() -> Iterator[bytes]:
            yield b"half"
            os._exit(9)

        storage.file_system.write(f"{CheckpointName(RUN, 2, 1)}/part-0.safetensors", dying())
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 9
    newest = storage.latest()
    assert newest is not None and newest.step == 1
    write_all(storage, 2, 1)
    assert sorted(os.listdir(tmp_path / str(CheckpointName(RUN, 2, 1)))) == ["part-0.json", "part-0.safetensors"]


def test_an_inconsistent_manifest_is_rejected_before_allocation() -> None:
    messages = Messages()
    storage = opened("memory://sums", warn=messages)
    huge = StoredTensor("shared", 0, "w", "float32", (2**40,), "00")
    part = part_of(1, 0, 1)
    lie = Part(1, 0, 1, part.shared, part.own, ((huge, torch.empty(0)),))
    storage.file_system.write(f"{CheckpointName(RUN, 1, 1)}/part-0.json", [encode_manifest(lie, RUN, 100, ["00"])])
    storage.file_system.write(f"{CheckpointName(RUN, 1, 1)}/part-0.safetensors", [bytes(100)])
    assert storage.latest() is None and "the manifest of its part 0 is inconsistent" in messages[0]


def test_too_much_metadata_is_rejected_before_writing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    messages = Messages()
    storage = opened("memory://most", warn=messages)
    write_all(storage, 1, 1)
    monkeypatch.setattr("stretto.checkpoint.manifest.MAX_MANIFEST_BYTES", 500)
    with pytest.raises(DataError, match=r"tensors and 0 MB of other values"):
        storage.write(part_of(2, 0, 1))
    assert [name.step for name in storage.names()] == [1]
    assert storage.latest() is None and "has more than 0 MB" in messages[0]


def test_a_checkpoint_whose_objects_differ_by_agent_fails_when_it_is_saved(where: str) -> None:
    messages = Messages()
    writer = BackgroundWriter(opened(where, warn=messages))
    for part in range(2):
        state = flatten({"stateful": [{"mean": torch.ones(1), "best": part}]})
        writer.submit(create_part(1, part, 2, shared=state, own=own(1, part)))
    with pytest.raises(DataError, match="different states on ranks 0 and 1"):
        writer.finish()
    assert "could not be read again" in messages[0]
