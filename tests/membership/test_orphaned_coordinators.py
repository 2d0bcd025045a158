"""The coordinators that tests fork end with the tests, also if these are killed."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import NoReturn

import pytest
from support import processes

from stretto.communicator.fork import fork
from stretto.membership.control_channel import process_state


def lives(pid: int) -> bool:
    return process_state(pid) not in "ZX"


@pytest.mark.network
def test_a_coordinator_ends_with_the_tests_that_have_started_it(tmp_path: Path) -> None:
    def start_and_end() -> NoReturn:
        try:
            coordinator = processes._fork_coordinator(1, os.open(os.devnull, os.O_WRONLY), None, tmp_path / "words")
            (tmp_path / "pid").write_text(str(coordinator))
        finally:
            os._exit(0)

    os.waitpid(fork(start_and_end), 0)
    coordinator = int((tmp_path / "pid").read_text())
    ends = time.monotonic() + 60
    while lives(coordinator) and time.monotonic() < ends:
        time.sleep(0.05)
    if lives(coordinator):
        os.kill(coordinator, 9)
        pytest.fail("the coordinator outlives the tests")
