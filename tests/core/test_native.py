"""Stretto can be built without its loops in C."""

from pathlib import Path

import pytest

from stretto.core import native


def test_a_build_without_a_compiler_is_an_error_that_leaves_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for compiler in "false", str(tmp_path / "missing"):
        monkeypatch.setenv("CC", compiler)
        with pytest.raises(OSError, match=r"has failed|No such file"):
            native.build(tmp_path)
    assert not list(tmp_path.iterdir())
