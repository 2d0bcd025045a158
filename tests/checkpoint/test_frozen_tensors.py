"""Frozen tensors have a file of their own, which checkpoints share while the tensors do not change."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from places import RUN
from torch import Tensor

from stretto.checkpoint import CheckpointStorage, Keep, safetensors_file, unflatten
from stretto.checkpoint.filesystem import RemoteStore
from stretto.checkpoint.manifest import create_part
from stretto.checkpoint.state_tree import flatten, flatten_with_frozen
from stretto.errors import DataError
from stretto.hooks.shared.checksum import checksum


def write(storage: CheckpointStorage, step: int, base: Tensor, *, after_copy: float = 1.0) -> None:
    tree = {"base": base, "tied": base.detach(), "adapter": torch.full((2,), step)}
    shared, frozen = flatten_with_frozen(tree, {id(base): checksum(base)})
    part = create_part(step, 0, 1, shared=shared, own=flatten({}), frozen=frozen)
    part = part.copy(frozen=not storage.has_frozen(part))
    base.mul_(after_copy)
    with suppress(DataError):  # (the last checkpoint of a run is tried twice)
        storage.write(part)
        return
    storage.write(part)


def read_base(storage: CheckpointStorage, step: int) -> Tensor:
    tree = unflatten(*storage.shared(storage.at_step(step)))
    assert tree["adapter"].tolist() == [step, step] and torch.equal(tree["base"], tree["tied"])
    return tree["base"]


def test_they_are_written_again_only_when_they_change_and_outlive_the_first_checkpoint(
    where: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    written, encode = [], safetensors_file.encode_file
    monkeypatch.setattr(
        safetensors_file, "encode_file", lambda x, *more: written.append(x[0][0].name) or encode(x, *more)
    )
    storage, base = CheckpointStorage(where, run=RUN, keep=Keep(1)), torch.rand(4, 6)
    for step in 1, 2, 3:
        write(storage, step, base)
        storage.prune()
    assert written.count("base") == 1 and len(storage.names()) == 1 and torch.equal(read_base(storage, 3), base)
    write(storage, 4, base.neg_())
    assert written.count("base") == 2 and torch.equal(read_base(storage, 4), base)
    assert torch.equal(read_base(storage, 3), -base)


def test_a_truncated_file_is_found_and_not_shared(tmp_path: Path) -> None:
    storage, base = CheckpointStorage(tmp_path, run=RUN), torch.rand(4, 6)
    write(storage, 1, base)
    next(tmp_path.rglob("*.frozen.*")).write_bytes(b"")
    write(storage, 2, base)
    assert torch.equal(read_base(storage, 2), base)
    with pytest.raises(DataError, match=r"part-0\.frozen\.safetensors has 0 bytes"):
        storage.at_step(1)


def test_a_change_while_they_are_written_without_a_copy_fails_only_that_checkpoint(tmp_path: Path) -> None:
    storage, base = CheckpointStorage(tmp_path, run=RUN), torch.rand(4, 6)
    write(storage, 1, base)
    next(tmp_path.rglob("*.frozen.*")).unlink()
    with pytest.raises(DataError, match="has changed frozen weights"):
        write(storage, 2, base, after_copy=2.0)
    write(storage, 3, base)
    assert torch.equal(read_base(storage, 3), base)


def test_they_are_copied_where_the_store_cannot_duplicate_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Path, "hardlink_to", Mock(side_effect=PermissionError))
    storage, base = CheckpointStorage(tmp_path, run=RUN), torch.rand(4, 6)
    for step, factor in (1, 1.0), (2, 1.0), (3, 2.0):
        write(storage, step, base, after_copy=factor)
    assert torch.equal(read_base(storage, 3), base / 2)


def test_a_store_that_cannot_copy_keeps_its_connection(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = RemoteStore(f"memory://{tmp_path.name}")
    client = store.fs
    monkeypatch.setattr(client, "cp_file", Mock(side_effect=NotImplementedError))
    with pytest.raises(DataError, match="cannot copy files"):
        store.duplicate("a", "b")
    assert store.fs is client


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.uint8])
def test_the_checksum_changes_with_one_element_and_with_the_order(dtype: torch.dtype) -> None:
    x = torch.arange(48).view(4, 3, 4).to(dtype)
    edited = x.clone()
    edited[2, 1, 1] = 0
    swapped = x.clone()
    swapped[2, :, 1:] = x[2, :, 1:].flip(1)
    assert len({checksum(y) for y in (x, edited, swapped, x.flip(0), x.flip(2), x[0, 0, 0], x[:0])}) == 7
    assert checksum(x.transpose(1, 2).contiguous().transpose(1, 2)) == checksum(x)


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.bfloat16])
def test_the_checksum_sees_edits_that_keep_the_sums_of_all_rows_and_columns(dtype: torch.dtype) -> None:
    x = torch.eye(90, 100, dtype=dtype) + 1
    negated, swapped, in_the_tail = x.clone(), x.clone(), x.clone()
    negated[2:4, 2:4] *= -1
    swapped[[5, 6]] = x[[6, 5]]
    in_the_tail[-2:, -2:] *= -1
    assert len({checksum(y) for y in (x, negated, swapped, in_the_tail)}) == 4
