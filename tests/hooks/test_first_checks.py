"""The checks of the first steps leave out work that cannot change their results."""

import pytest
import torch

from stretto.hooks.loss.trace import Trace
from stretto.hooks.loss.watcher import Watcher
from stretto.hooks.shared import checksum as checksums
from stretto.hooks.shared.checksum import checksum
from stretto.hooks.shared.parts import fingerprint


@pytest.mark.parametrize("dtype", [torch.uint8, torch.bfloat16, torch.float32, torch.complex128])
def test_a_checksum_is_the_same_without_numpy(dtype, monkeypatch):
    generator = torch.Generator().manual_seed(0)
    x = torch.randint(256, (20_000 * dtype.itemsize,), dtype=torch.uint8, generator=generator).view(dtype)
    parts = [x, x[0], x[:4096], x[1:4096], x[::3], x.view(100, -1).T]
    with_numpy = [*map(checksum, parts)]
    monkeypatch.setattr(checksums, "HAS_NUMPY", False)
    assert [*map(checksum, parts)] == with_numpy


def test_fsdp_can_still_free_a_storage_after_its_checksum():
    checksum(x := torch.ones(8))
    assert x.untyped_storage().resizable()


def test_the_loss_test_follows_neither_checksums_nor_arithmetic_on_weights():
    weight, followed = torch.ones(8), []
    watcher = Watcher()
    watcher.trace = Trace()
    with watcher:
        noise = torch.rand(8)
        watcher.trace._follow = lambda call, _: followed.append(call.name)
        assert fingerprint(weight) == [checksum(weight)]
        weight.mul_(2).add(noise)
    assert followed == ["add"]
