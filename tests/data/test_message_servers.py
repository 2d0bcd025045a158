"""Streams of messages from servers: Redis and HTTP, each on a free port of this machine."""

from __future__ import annotations

import socket
import time
from base64 import b64encode
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import pytest
from support import stores
from test_message_sources import shard

from stretto.errors import DataError, UsageError
from stretto.streams.redis_stream import RedisStream
from stretto.streams.shard import MessageShard

pytestmark = pytest.mark.network


def number(message: Any) -> int:
    return int(message["n"] if isinstance(message, dict) else message)


def trained(own: MessageShard) -> list[int]:
    return [n for batch in own for n in batch.tolist()]


def resumed(own: MessageShard, source: Any, **options: Any) -> MessageShard:
    """The shard of a run that continues where ``own`` is."""
    other = shard(source, parse=number, **options)
    other.load_state_dict(own.state_dict())
    return other


def test_a_redis_stream_is_continued_after_a_restart_and_knows_what_is_trained(tmp_path: Path) -> None:
    redis = pytest.importorskip("redis")
    server = stores.redis(tmp_path).start()
    client = redis.Redis.from_url(server.address)
    try:

        def add(numbers: range) -> list[bytes]:
            return [client.xadd("clicks", {"n": n}) for n in numbers]

        source = f"{server.address}/clicks"
        ids = add(range(10))
        first = shard(source, parse=number)
        assert trained(first) == list(range(10))
        (group,) = client.xinfo_groups("clicks")
        assert (group["name"], group["last-delivered-id"]) == (b"stretto", ids[-1])
        add(range(10, 15))
        assert trained(shard(source, parse=number, start="committed")) == list(range(10, 15))

        second = resumed(first, source, idle_timeout=2.0)
        batches = iter(second)
        assert next(batches).tolist() == [10, 11, 12, 13]
        server.kill()
        server.start()
        add(range(15, 20))
        assert [n for batch in batches for n in batch.tolist()] == list(range(14, 20))
        assert trained(shard(source, parse=number, start="latest")) == []
    finally:
        client.close()
        server.kill()


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Any]:
    """A Redis server, with a ``client``."""
    redis = pytest.importorskip("redis")
    started: Any = stores.redis(tmp_path).start()
    with redis.Redis.from_url(started.address) as started.client:
        yield started
    started.kill()


def produce(client: Any, numbers: range, **options: Any) -> list[bytes]:
    with client.pipeline(transaction=False) as pipeline:
        for n in numbers:
            pipeline.xadd("clicks", {"n": n}, approximate=False, **options)
        return pipeline.execute()


def test_redis_entries_that_are_trimmed_before_they_are_read_are_counted(
    server: Any, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("stretto.streams.redis_stream._COUNT", 50)
    produce(server.client, range(-100, 500), maxlen=500)  # (what was removed before the start is no loss)
    first, seen = shard(f"{server.address}/clicks", parse=number), []
    for batch in first:
        if not seen:
            produce(server.client, range(500, 2000), maxlen=500)
        seen += batch.tolist()
    assert first.counts.lost == 2000 - len(seen) > 1000 and seen == sorted(set(seen))
    assert "messages were removed before they were read" in capsys.readouterr().err

    ids = produce(server.client, range(2000, 2030), maxlen=10)  # (while nobody reads)
    server.client.xdel("clicks", ids[-5])
    second = resumed(first, f"{server.address}/clicks")
    assert len(trained(second)) == 9 and second.counts.lost == first.counts.lost + 21


def test_a_redis_stream_that_is_trimmed_up_to_the_position_has_lost_nothing(
    server: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    source = RedisStream(f"{server.address}/clicks", "earliest")
    ids = produce(server.client, range(5))
    source.seek(None)
    blocks = source.blocks()
    assert len(next(blocks)) == 5
    produce(server.client, range(5, 8), maxlen=3)
    assert len(next(blocks)) == 3 and source.take_lost() == 0 and not capsys.readouterr().err
    source.seek(ids[1].decode())  # (a position of an older version has no count)
    assert len(next(source.blocks())) == 3 and "may have been removed" in capsys.readouterr().err
    source.close()


@pytest.mark.parametrize("address", ["clicks?db=3&password=x%26y", "3/clicks?password=x%26y&protocol=3&group=ads"])
def test_the_options_of_a_redis_address_reach_the_client(server: Any, address: str) -> None:
    server.client.select(3)
    produce(server.client, range(1))
    server.client.config_set("requirepass", "x&y")
    assert trained(shard(f"{server.address}/{address}", parse=number)) == [0]


@pytest.mark.parametrize("address", ["clicks?colour=red", "clicks?db=x", "2/clicks?db=3", "clicks?decode_responses=1"])
def test_options_that_redis_cannot_take_are_refused_at_once(address: str) -> None:
    pytest.importorskip("redis")
    with pytest.raises(UsageError, match=r"redis://127.0.0.1:1/(2/)?clicks\?…"):
        shard(f"redis://127.0.0.1:1/{address}")


def test_a_wrong_redis_password_ends_the_loop_with_advice(server: Any) -> None:
    with pytest.raises(DataError, match="refuses the user or the password; write them as") as raised:
        trained(shard(f"{server.address}/clicks?username=nobody&password=hunter2", idle_timeout=60))
    assert "hunter2" not in str(raised.value) and raised.value.__context__ is None


def test_a_redis_user_who_may_only_read_trains_everything(server: Any, capsys: pytest.CaptureFixture[str]) -> None:
    produce(server.client, range(40))
    server.client.execute_command("ACL", "SETUSER", "reader", "on", ">secret", "~*", "+@read", "+@connection")
    assert trained(shard(f"{server.address.replace('//', '//reader:secret@')}/clicks", parse=number)) == [*range(40)]
    assert capsys.readouterr().err.count("what is trained is not committed: NoPermissionError") == 1


class _Lines(BaseHTTPRequestHandler):
    """Serves lines, of which the connection breaks after ``cut`` bytes, or events."""

    body, cut = b"".join(b"%d\n" % n for n in range(20)), 21
    log = b""
    """A file that is served at /log with ranges, and at /whole without."""

    def do_GET(self) -> None:
        if self.path == "/private":
            is_known = self.headers["Authorization"] == f"Basic {b64encode(b'me:x@y').decode()}"
            self._send_log(0) if is_known else self.send_error(401)
            return
        if self.path in ("/log", "/whole"):
            self._send_log(int(self.headers.get("Range", "bytes=0-")[6:-1]) if self.path == "/log" else 0)
            return
        if self.path == "/events":
            first = int(self.headers.get("Last-Event-ID", -1)) + 1
            self.send_response(200)
            self.send_header("Content-Type", "text/event-stream")
            self.end_headers()
            events = [f": comment\nid: {n}\ndata: {n}\n\n" for n in range(first, min(first + 4, 10))]
            self.wfile.write("".join(events).encode())
            time.sleep(0.0 if events else 1.0)
            return
        start = int(self.headers.get("Range", "bytes=0-")[6:-1])
        self.send_response(206 if start else 200)
        self.send_header("Content-Length", str(len(self.body) - start))
        self.end_headers()
        self.wfile.write(self.body[start:] if start else self.body[: self.cut])

    def _send_log(self, start: int) -> None:
        rest = self.log[start:]
        self.send_response(200 if not start else 206 if rest else 416)
        self.send_header("Content-Length", str(len(rest)))
        if self.path == "/log":
            self.send_header("Accept-Ranges", "bytes")
            self.send_header("Content-Range", f"bytes */{len(self.log)}")
        self.end_headers()
        self.wfile.write(rest)

    def log_message(self, *_: Any) -> None: ...


@pytest.fixture
def http() -> Iterator[str]:
    server = ThreadingHTTPServer(("127.0.0.1", 0), _Lines)
    thread = Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    yield f"http://127.0.0.1:{server.server_port}"
    server.shutdown()
    server.server_close()
    thread.join()


@pytest.mark.slow
def test_lines_and_events_of_an_http_server_are_continued_where_the_connection_broke(
    http: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("stretto.streams.http._INTERVAL", 0.05)
    assert trained(shard(f"{http}/lines", parse=number, idle_timeout=2.0)) == list(range(20))
    assert trained(shard(f"{http}/events", parse=number, idle_timeout=2.0)) == list(range(10))


def test_a_line_that_a_server_is_still_writing_is_read_when_it_is_complete(
    http: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("stretto.streams.http._INTERVAL", 0.05)
    monkeypatch.setattr(_Lines, "log", b"1\n2\n34")
    batches = iter(shard(f"{http}/log", 1, parse=number, idle_timeout=None))
    assert [int(next(batches)) for _ in range(2)] == [1, 2]
    monkeypatch.setattr(_Lines, "log", b"1\n2\n3456\n")
    assert int(next(batches)) == 3456
    monkeypatch.setattr(_Lines, "log", b"7\n")
    assert int(next(batches)) == 7  # (the file was replaced by a shorter one)
    batches.close()  # type: ignore[attr-defined]


def test_a_user_and_a_password_in_an_http_address_are_sent(http: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("stretto.streams.http._INTERVAL", 0.05)
    monkeypatch.setattr(_Lines, "log", b"1\n2\n")
    assert trained(shard(f"{http.replace('//', '//me:x%40y@')}/private", parse=number, idle_timeout=2.0)) == [1, 2]


def test_a_server_that_sends_the_whole_file_again_repeats_no_message(
    http: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_Lines, "log", b"1\n2\n3\n")
    first = shard(f"{http}/whole", parse=number, idle_timeout=2.0)
    assert trained(first) == [1, 2, 3]
    monkeypatch.setattr(_Lines, "log", b"1\n2\n3\n4\n5\n")
    assert trained(resumed(first, f"{http}/whole", idle_timeout=2.0)) == [4, 5]


def test_a_redis_server_that_is_gone_without_a_word_is_no_quiet_one(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("redis")
    monkeypatch.setattr("stretto.streams.redis_stream._TIMEOUT", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        source = f"redis://127.0.0.1:{silent.getsockname()[1]}/clicks"
        with pytest.raises(DataError, match="cannot be read: ConnectionError: Timeout"):
            trained(shard(source, idle_timeout=2.0))
