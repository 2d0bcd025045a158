"""Agents write their parts independently, to any location, and only complete checkpoints are read."""

from __future__ import annotations

import itertools
import json

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from places import RUN, Messages, content_of, opened, own, part_of, shared, write_all
from safetensors.torch import load as load_safetensors

from stretto.checkpoint import unflatten
from stretto.checkpoint.manifest import assign_tensors as spread_over
from stretto.checkpoint.manifest import create_part
from stretto.checkpoint.naming import CheckpointName
from stretto.checkpoint.safetensors_file import CHUNK_BYTES, encode_file
from stretto.checkpoint.state_tree import checksum, flatten
from stretto.errors import DataError, UsageError


def test_a_checkpoint_is_read_exactly_as_written(where: str) -> None:
    storage = opened(where)
    written = [storage.write(part_of(12, p, 3)) for p in range(3)]
    found = opened(where, run="").latest()
    assert found is not None and found.name == CheckpointName(RUN, 12, 3) and 0 < found.nbytes < sum(written)
    assert checksum(*storage.shared(found)) == checksum(*shared(12))
    for p in range(3):
        assert checksum(*storage.own(found, p)) == checksum(*own(12, p))
    assert unflatten(*storage.own(found, 1))["who"] == 1


def test_shared_tensors_are_written_once_and_own_ones_by_their_agent(where: str) -> None:
    storage = opened(where)
    write_all(storage, 4)
    found = storage.at_step(4)
    stored = [(s.state, s.number, p.part) for p in found.parts for s in p.tensors]
    assert sorted(n for state, n, _ in stored if state == "shared") == list(range(len(shared(4).tensors)))
    assert sorted((n, p) for state, n, p in stored if state == "own") == [(0, 0), (0, 1), (0, 2)]


@pytest.mark.slow
@pytest.mark.parametrize("parts", [1, 2, 5, 11])
def test_checkpoints_of_any_number_of_agents_can_be_read(where: str, parts: int) -> None:
    storage = opened(where)
    write_all(storage, 3, parts)
    found = storage.latest()
    assert found is not None
    assert checksum(*storage.shared(found)) == checksum(*shared(3))


def test_a_checkpoint_is_complete_when_its_last_part_is_written(where: str) -> None:
    messages = Messages()
    storage = opened(where, warn=messages)
    assert storage.latest() is None and not messages
    write_all(storage, 1)
    for part in (2, 0):
        storage.write(part_of(2, part, 3))
        newest = storage.latest()
        assert newest is not None and newest.step == 1
    assert "step 2" in messages[-1] and "incomplete: of its 3 parts, these are unfinished: 1" in messages[-1]
    storage.write(part_of(2, 1, 3))
    newest = storage.latest()
    assert newest is not None and newest.step == 2


def test_a_part_without_a_manifest_is_unfinished(where: str) -> None:
    messages = Messages()
    storage = opened(where, warn=messages)
    write_all(storage, 1)
    write_all(storage, 2)
    storage.file_system.remove(f"{CheckpointName(RUN, 2, 3)}/part-2.json")
    newest = storage.latest()
    assert newest is not None and newest.step == 1 and "these are unfinished: 2" in messages[0]


def test_a_missing_step_is_reported_with_existing_ones(where: str) -> None:
    storage = opened(where)
    with pytest.raises(DataError, match=r"no checkpoint of step 7; there is no other"):
        storage.at_step(7)
    write_all(storage, 3)
    write_all(storage, 5)
    storage.write(part_of(7, 0, 3))
    assert storage.at_step(3).step == 3
    with pytest.raises(
        DataError, match=r"no checkpoint of step 7 that is complete: it is incomplete.*others are of steps 3, 5"
    ):
        storage.at_step(7)
    with pytest.raises(DataError, match="has 3 parts, but no part 3"):
        storage.own(storage.at_step(3), 3)


@given(st.lists(st.integers(0, 1000), max_size=40), st.integers(1, 9))
def test_tensors_are_distributed_evenly_over_parts(sizes: list[int], parts: int) -> None:
    dealt = spread_over(sizes, parts)
    assert len(dealt) == parts and sorted(itertools.chain(*dealt)) == list(range(len(sizes)))
    loads = [sum(sizes[i] for i in d) for d in dealt]
    assert max(loads) - min(loads) <= max(sizes, default=0)
    assert dealt == spread_over(sizes, parts)


@pytest.mark.parametrize(("step", "part", "parts"), [(-1, 0, 1), (0, 1, 1), (0, -1, 1), (0, 0, 0)])
def test_impossible_parts_are_rejected(step: int, part: int, parts: int) -> None:
    with pytest.raises(UsageError, match="no checkpoint of step"):
        part_of(step, part, parts)


def test_other_programs_read_the_tensors_as_safetensors() -> None:
    dtypes = [torch.float64, torch.float32, torch.float16, torch.bfloat16, torch.int64, torch.int8, torch.bool]
    state = {str(d): torch.arange(n + 3).to(d).view(1, -1) for n, d in enumerate(dtypes)}
    odd = {"complex": torch.randn(2, 2, dtype=torch.complex64), "scalar": torch.tensor(3.5), "none": torch.zeros(0, 2)}
    storage = opened("memory://others")
    storage.write(create_part(1, 0, 1, shared=flatten({"model": state}), own=flatten(odd)))
    loaded = load_safetensors(content_of(storage, f"{CheckpointName(RUN, 1, 1)}/part-0.safetensors"))
    assert all(torch.equal(loaded[f"shared.model.{k}"], x) for k, x in state.items())
    assert torch.equal(loaded["own.complex"].view(torch.complex64).view(2, 2), odd["complex"])
    assert loaded["own.scalar"] == 3.5 and loaded["own.none"].shape == (0, 2)


def test_manifests_are_readable_json() -> None:
    storage = opened("memory://people")
    write_all(storage, 3, 1)
    messages = json.loads(content_of(storage, f"{CheckpointName(RUN, 3, 1)}/part-0.json"))["manifest"]
    assert (messages["run"], messages["step"], messages["parts"]) == (RUN, 3, 1) and messages[
        "torch"
    ] == torch.__version__
    assert messages["own"]["tree"] == {"dict": [["random", {"tensor": 0}], ["who", 0], ["step", 3]]}
    assert messages["shared"]["tensors"][1] == {
        "name": "model.1.weight",
        "dtype": "float32",
        "shape": [3, 2],
        "order": None,
    }


def test_large_tensors_are_written_in_chunks() -> None:
    flat = flatten({"w": torch.arange(3 * CHUNK_BYTES // 4 + 5, dtype=torch.int32)})
    storage = opened("memory://large")
    part = create_part(1, 0, 1, shared=flat, own=flatten({}))
    assert {len(c) for c in encode_file(part.tensors, [])} >= {CHUNK_BYTES, 20}
    storage.write(part)
    assert checksum(*storage.shared(storage.at_step(1))) == checksum(*flat)


def test_checkpoints_opened_to_read_cannot_be_written() -> None:
    with pytest.raises(UsageError, match="pass the name of the run"):
        opened("memory://x", run="").write(part_of(1, 0, 1))
