"""A request that fails is repeated, and a store that cannot be reached is never taken for a damaged checkpoint."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator
from typing import Any, ClassVar

import fsspec
import pytest
import torch
from fsspec.implementations.memory import MemoryFileSystem
from places import Messages, opened

from stretto.checkpoint import Keep
from stretto.checkpoint.retries import StoreFailure
from stretto.checkpoint.saver import Saver

PLACE = "memory://outages"


class Store(MemoryFileSystem):
    """Fails with the requests for which ``fails(path, mode)`` is true. The mode ``"cut"`` breaks a download off."""

    fails: ClassVar[Callable[[str, str], bool]]

    def _open(self, path: str, mode: str = "rb", **options: Any) -> Any:
        if Store.fails(path, mode):
            raise OSError("503 Service Unavailable")
        file = super()._open(path, mode, **options)
        return io.BytesIO(file.getvalue()[:-1]) if mode == "rb" and Store.fails(path, "cut") else file

    def ls(self, path: str, **options: Any) -> Any:
        if Store.fails(path, "list"):
            raise OSError("503 Service Unavailable")
        return super().ls(path, **options)


@pytest.fixture(autouse=True)
def _store() -> Iterator[None]:
    Store.fails = lambda path, mode: False
    fsspec.register_implementation("memory", Store, clobber=True)
    yield
    fsspec.register_implementation("memory", MemoryFileSystem, clobber=True)


def start(saves: int = 2) -> tuple[int, Messages]:
    """Resume as an agent does, and save after each 100 steps. Return the first step, and the warnings."""
    messages = Messages()
    saver = Saver(PLACE, 30.0, Keep(3), messages)
    name = saver.start_run(saver.choose_checkpoint(), 0)
    saver.record_origin(name)
    first = name.step if name else 0
    if name is not None:
        assert saver.load(name, 0, 1, {"models": []})[0]["step"] == first
    for step in range(first + 100, first + 100 * saves + 1, 100):
        saver.save(step, 0, 1, {"models": [], "x": torch.zeros(1), "step": step}, {"codecs": 0, "local": 0})
    saver.close()
    return first, messages


@pytest.mark.slow
def test_whichever_request_fails_once_the_run_resumes_at_its_newest_checkpoint() -> None:
    requests = list[str]()
    start()
    Store.fails = lambda path, mode: bool(requests.append(mode))
    start(1)
    for failing in range(len(requests)):
        answers = iter([False] * failing + [True])
        Store.fails = lambda path, mode: False
        Store().rm(PLACE, recursive=True)
        start()
        Store.fails = lambda path, mode, answers=answers: next(answers, False)
        assert (start(1), start(0)) == ((200, []), (300, [])), failing


@pytest.mark.parametrize("mode", ["rb", "cut"])
@pytest.mark.parametrize("name", ["200-of-1/part-0.safetensors", "200-of-1/part-0.json"])
def test_no_older_checkpoint_is_used_because_the_newest_cannot_be_reached(name: str, mode: str) -> None:
    start()
    Store.fails = lambda path, asked: path.endswith(name) and asked == mode
    with pytest.raises(StoreFailure, match=rf"cannot read {PLACE}/.*{name}: .* \(tried 4 times\)\. No check"):
        start()


def test_a_record_that_cannot_be_written_at_the_start_is_written_with_the_first_checkpoint() -> None:
    start()
    outage = iter([True] * 4)
    Store.fails = lambda path, mode: path.endswith("run.json") and mode == "wb" and next(outage, False)
    assert [start() for _ in range(3)] == [(200, []), (400, []), (600, [])]
    assert [name.step for name in opened(PLACE).names()] == [800, 700, 600]


def test_a_run_whose_record_is_lost_does_not_make_a_later_start_refuse() -> None:
    start()
    start(1)
    storage = opened(PLACE)
    storage.file_system.remove(f"{storage.names()[0].run}/run.json")
    assert [start(1) for _ in range(2)] == [(300, []), (400, [])]
