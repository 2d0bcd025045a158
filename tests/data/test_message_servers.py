"""Streams of messages from servers: Redis, Kafka and HTTP, each on a free port of this machine."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import pytest
from support import stores
from test_message_sources import shard

from stretto.data.messages import MessageShard
from stretto.data.messages.kafka_topic import KafkaTopic
from stretto.errors import DataError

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
    redis = pytest.importorskip("redis", reason="the Redis client is not installed")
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


@pytest.mark.slow
def test_a_kafka_topic_is_continued_and_knows_what_is_trained() -> None:
    """The brokers are those that the client has for tests: they speak Kafka's protocol on sockets of this machine."""
    kafka = pytest.importorskip("confluent_kafka", reason="the Kafka client is not installed")
    producer = kafka.Producer({"test.mock.num.brokers": 1})
    (broker,) = producer.list_topics(timeout=10).brokers.values()

    def add(numbers: range) -> None:
        for n in numbers:
            producer.produce("clicks", str(n).encode(), partition=n % 2)
        assert producer.flush(10) == 0

    source = f"kafka://{broker.host}:{broker.port}/clicks?group=ads"
    add(range(10))
    patient = {"idle_timeout": 3.0, "parse": number}
    first = shard(source, **patient)
    assert sorted(trained(first)) == list(range(10))
    producer.produce("clicks", None, key="7", partition=1)  # (deletes a key of a compacted topic)
    add(range(10, 15))
    assert sorted(trained(resumed(first, source, idle_timeout=3.0))) == list(range(10, 15))
    assert trained(shard(source, start="committed", **patient)) == []


def test_offsets_that_a_kafka_group_refuses_and_a_topic_that_was_created_anew_are_named(
    capsys: pytest.CaptureFixture[str],
) -> None:
    kafka = pytest.importorskip("confluent_kafka", reason="the Kafka client is not installed")

    class Consumer:
        def commit(self, **_: Any) -> None:
            raise kafka.KafkaException(kafka.KafkaError(kafka.KafkaError.UNKNOWN_MEMBER_ID))

    topic = KafkaTopic("kafka://127.0.0.1:1/clicks?group=ads", "earliest")
    topic._consumer = Consumer()
    for offset in (3, 4):
        topic.commit({"0": offset, "topic": "a"})
    assert capsys.readouterr().err.count("are not committed for the group ads") == 1
    for former, kept in (("a", {"0": 3}), ("", {"0": 3}), ("b", {})):
        topic._topic_id, offsets = "a", {"0": 3, "topic": former}
        topic._check_same_topic(offsets)
        assert offsets == kept
    assert capsys.readouterr().err.count("was deleted and created anew") == 1


class _Lines(BaseHTTPRequestHandler):
    """Serves lines, of which the connection breaks after ``cut`` bytes, or events."""

    body, cut = b"".join(b"%d\n" % n for n in range(20)), 21
    log = b""
    """A file that is served at /log with ranges, and at /whole without."""

    def do_GET(self) -> None:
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
    monkeypatch.setattr("stretto.data.messages.http._INTERVAL", 0.05)
    assert trained(shard(f"{http}/lines", parse=number, idle_timeout=2.0)) == list(range(20))
    assert trained(shard(f"{http}/events", parse=number, idle_timeout=2.0)) == list(range(10))


def test_a_line_that_a_server_is_still_writing_is_read_when_it_is_complete(
    http: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("stretto.data.messages.http._INTERVAL", 0.05)
    monkeypatch.setattr(_Lines, "log", b"1\n2\n34")
    batches = iter(shard(f"{http}/log", 1, parse=number, idle_timeout=None))
    assert [int(next(batches)) for _ in range(2)] == [1, 2]
    monkeypatch.setattr(_Lines, "log", b"1\n2\n3456\n")
    assert int(next(batches)) == 3456
    monkeypatch.setattr(_Lines, "log", b"7\n")
    assert int(next(batches)) == 7  # (the file was replaced by a shorter one)
    batches.close()  # type: ignore[attr-defined]


def test_a_server_that_sends_the_whole_file_again_repeats_no_message(
    http: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_Lines, "log", b"1\n2\n3\n")
    first = shard(f"{http}/whole", parse=number, idle_timeout=2.0)
    assert trained(first) == [1, 2, 3]
    monkeypatch.setattr(_Lines, "log", b"1\n2\n3\n4\n5\n")
    assert trained(resumed(first, f"{http}/whole", idle_timeout=2.0)) == [4, 5]


def test_a_redis_server_that_is_gone_without_a_word_is_no_quiet_one(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("redis", reason="the Redis client is not installed")
    monkeypatch.setattr("stretto.data.messages.redis_stream._TIMEOUT", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        source = f"redis://127.0.0.1:{silent.getsockname()[1]}/clicks"
        with pytest.raises(DataError, match="cannot be read: ConnectionError: Timeout"):
            trained(shard(source, idle_timeout=2.0))
