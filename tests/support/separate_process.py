"""Runs a function in a process of its own, whose threads, descriptors and imports end with it."""

from __future__ import annotations

import os
import pickle
import sys
import traceback
from collections.abc import Callable
from typing import Any, NoReturn

import torch

from stretto.communicator.fork import fork


def run_in_fork(function: Callable[[], Any]) -> Any:
    """Return what ``function`` returns in a fork of this process; the result must be picklable."""
    reading, writing = os.pipe()

    def child() -> NoReturn:
        try:
            os.close(reading)
            # (PyTorch renews its pool of threads after a fork, and fails if two threads cause that at once.)
            torch.set_num_threads(1)
            with os.fdopen(writing, "wb") as out:
                pickle.dump(function(), out)
        except BaseException:
            traceback.print_exc()
        finally:
            sys.stderr.flush()
            os._exit(0)

    pid = fork(child)
    os.close(writing)
    with os.fdopen(reading, "rb") as pipe:
        result = pipe.read()
    os.waitpid(pid, 0)
    assert result, "it raised what standard error shows"
    return pickle.loads(result)
