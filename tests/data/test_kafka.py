"""Kafka topics as streams: what is removed, created anew or out of reach is never taken for silence."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest
from support.kafka_broker import KafkaBroker
from test_message_servers import number, resumed, trained
from test_message_sources import shard

from stretto.errors import DataError
from stretto.streams.kafka_topic import KafkaTopic

pytestmark = [pytest.mark.network, pytest.mark.slow]
PATIENT = {"idle_timeout": 1.5, "parse": number}


@pytest.fixture
def broker() -> Iterator[KafkaBroker]:
    started = KafkaBroker()
    yield started
    started.close()


def test_a_topic_is_continued_and_knows_what_is_trained(broker: KafkaBroker) -> None:
    source = f"{broker.address}/clicks?group=ads"
    broker.produce(range(5))
    broker.produce(range(5, 10), partition=1)
    first = shard(source, **PATIENT)
    assert sorted(trained(first)) == list(range(10))
    broker.produce([None, *range(10, 15)], partition=1)  # (None deletes a key of a compacted topic)
    assert trained(resumed(first, source, idle_timeout=1.5)) == list(range(10, 15))
    assert trained(shard(source, start="committed", **PATIENT)) == []


@pytest.mark.proof
def test_a_topic_that_was_created_anew_is_read_from_its_beginning(
    broker: KafkaBroker, capsys: pytest.CaptureFixture[str]
) -> None:
    broker.produce(range(100))
    first = shard(f"{broker.address}/clicks", **PATIENT)
    assert len(trained(first)) == 100
    broker.forget_topics()
    broker.produce(range(150))
    assert trained(resumed(first, f"{broker.address}/clicks", idle_timeout=1.5)) == list(range(150))
    assert capsys.readouterr().err.count("was deleted and recreated") == 1


@pytest.mark.proof
def test_messages_that_are_removed_while_the_topic_is_read_are_counted(
    broker: KafkaBroker, capsys: pytest.CaptureFixture[str]
) -> None:
    broker.produce([0])
    topic = KafkaTopic(f"{broker.address}/clicks?queued.min.messages=1", "earliest")  # (it reads little ahead)
    topic.seek(None)
    blocks, seen = topic.blocks(), []
    while not seen or seen[-1] < 40:
        block = next(blocks)
        if block and not seen:
            for n in range(1, 41):
                broker.produce([f"{n:<500000}"])
        seen += [int(value) for _, value in block]
    topic.close()
    assert topic.take_lost() == 41 - len(seen) > 0
    assert "messages were removed before they were read" in capsys.readouterr().err


def test_brokers_that_are_gone_end_the_loop_with_an_error_and_not_as_silence(
    broker: KafkaBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    broker.produce(range(4))
    batches = iter(shard(f"{broker.address}/clicks?log_level=0", **PATIENT))
    assert len(next(batches)) == 4
    monkeypatch.setattr("stretto.streams.kafka_topic._TIMEOUT", 2.0)  # (longer than idle_timeout)
    monkeypatch.setattr("stretto.streams.reader._LONG_PATIENCE", 0.0)
    broker.is_cut = True
    with pytest.raises(DataError, match="cannot be read: ConnectionError"):
        next(batches)


def test_brokers_without_ids_of_topics_are_told_apart_by_their_cluster(
    broker: KafkaBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    def offset_after_seek(position: dict[str, object] | None) -> tuple[int, str]:
        with closing(KafkaTopic(f"{broker.address}/clicks", "earliest")) as topic:
            topic.seek(position)
            return topic._offsets["0"], topic._topic_id

    broker.produce(range(9))
    with monkeypatch.context() as patch:
        patch.setattr(KafkaTopic, "_find_topic_id", lambda _: "")
        _, cluster = offset_after_seek(None)
        assert offset_after_seek({"0": 5, "topic": cluster}) == (5, cluster)
        assert offset_after_seek({"0": 5, "topic": f"{cluster}, another one"}) == (0, cluster)
        assert offset_after_seek({"0": 5, "topic": "a topic's id"}) == (5, "a topic's id")
    assert offset_after_seek({"0": 5, "topic": cluster})[0] == 5  # (the brokers have been upgraded)
