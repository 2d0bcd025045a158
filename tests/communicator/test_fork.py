"""A child forked beside threads that use OpenSSL can use it too, and Ctrl-C during the fork is not lost."""

from __future__ import annotations

import hmac
import os
import signal
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import NoReturn

import pytest
from support.processes import check_no_child_left
from support.separate_process import run_in_fork

import stretto
from stretto.communicator import fork
from stretto.errors import StrettoError, UsageError

pytestmark = pytest.mark.slow


def use() -> None:
    hmac.digest(b"key", b"message", "sha256")
    ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


def can_it() -> NoReturn:
    """Ends with 0 if a thread of this process can use OpenSSL."""
    trying = threading.Thread(target=use, daemon=True)
    trying.start()
    trying.join(60)
    os._exit(trying.is_alive())


def test_a_child_can_use_openssl_although_threads_of_the_parent_use_it() -> None:
    """Without the trial, one fork in ten here gives a child that stands still."""
    over = threading.Event()

    def work() -> None:
        while not over.is_set():
            used = threading.Thread(target=use)
            used.start()
            used.join()

    busy = [threading.Thread(target=work) for _ in range(3)]
    for thread in busy:
        thread.start()
    try:
        ends = [os.waitpid(fork.fork(can_it), 0)[1] for _ in range(20)]
    finally:
        over.set()
        for thread in busy:
            thread.join()
    assert ends == [0] * 20


def test_an_error_is_raised_if_no_child_can_use_openssl(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fork, "_can_use_openssl", lambda: False)
    with check_no_child_left(), pytest.raises(StrettoError, match=r"after stretto.join\(\)"):
        fork.fork(can_it)


def test_signals_during_the_fork_are_handled_afterwards_and_only_in_the_parent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    attempt, heard = fork._try_fork, []

    def interrupted(child: object, first: object) -> int | None:
        os.kill(os.getpid(), signal.SIGUSR1)
        os.kill(os.getpid(), signal.SIGINT)
        assert not heard
        return attempt(child, first)  # type: ignore[arg-type]

    def hears_none() -> NoReturn:
        os.kill(os.getpid(), signal.SIGUSR1)
        os._exit(len(heard))

    forked: list[int] = []
    monkeypatch.setattr(fork, "_try_fork", lambda *what: forked.append(interrupted(*what) or 0) or forked[-1])
    before = signal.signal(signal.SIGUSR1, lambda number, _: heard.append(number))
    try:
        with pytest.raises(KeyboardInterrupt):
            fork.fork(hears_none)
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert os.waitpid(forked[0], 0)[1] == 0 and heard == [signal.SIGUSR1]


def _beside_a_server() -> str:
    import grpc

    server = grpc.server(ThreadPoolExecutor(1))
    server.add_insecure_port("127.0.0.1:0")
    server.start()
    two = {"STRETTO_COORDINATOR": "127.0.0.1:9", "STRETTO_RANK": "0", "STRETTO_SIZE": "2", "STRETTO_SECRET": 16 * "s"}
    with pytest.raises(UsageError) as told:
        stretto.join(link="grpc", environ=two)
    return str(told.value)


def test_link_grpc_raises_an_error_if_grpc_is_already_in_use() -> None:
    assert "after stretto.join()" in run_in_fork(_beside_a_server)
