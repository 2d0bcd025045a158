"""Files of named tensors are read as they were written, by us and by the safetensors package."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from safetensors.torch import load_file, save_file

from stretto.checkpoint.tensor_file import read_tensors, save_small, write_tensors
from stretto.errors import DataError

TENSORS = {
    "bytes": torch.arange(3, dtype=torch.uint8),
    "weight": torch.randn(4, 3).T,
    "none": torch.empty(0, 5),
    "number": torch.tensor(7),
    "half": torch.ones(5, dtype=torch.bfloat16),
}
TENSORS["tied"] = TENSORS["half"]


@pytest.mark.parametrize("write", [write_tensors, save_small])
def test_tensors_are_read_as_they_were_written(tmp_path: Path, write: Callable[..., None]) -> None:
    write(tmp_path / "x", TENSORS, {"what": "é"})
    found, metadata = read_tensors(tmp_path / "x")
    assert metadata == {"what": "é"}
    for tensors in (found, load_file(tmp_path / "x")):
        assert tensors.keys() == TENSORS.keys()
        assert all(torch.equal(x, TENSORS[name]) and x.dtype == TENSORS[name].dtype for name, x in tensors.items())
    save_file({"a": TENSORS["bytes"]}, tmp_path / "y")
    assert torch.equal(read_tensors(tmp_path / "y")[0]["a"], TENSORS["bytes"])
    found["bytes"][0] = 9
    assert read_tensors(tmp_path / "x")[0]["bytes"][0] == 0


@given(st.integers(0, 400), st.binary(max_size=3))
def test_fuzz_damaged_files_give_tensors_or_an_error(
    tmp_path_factory: pytest.TempPathFactory, at: int, content: bytes
) -> None:
    path = tmp_path_factory.getbasetemp() / "damaged"
    write_tensors(path, TENSORS, {})
    whole = path.read_bytes()
    path.write_bytes(whole[:at] + content)
    with pytest.raises(DataError, match="damaged"):
        read_tensors(path)
    path.write_bytes(whole[:at] + content + whole[at + len(content) :])
    try:
        read_tensors(path)
    except DataError as e:
        assert "damaged" in str(e)
