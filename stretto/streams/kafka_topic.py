"""A Kafka topic as a source."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any, Final
from urllib.parse import parse_qsl, urlsplit

from stretto.core.logging import logger
from stretto.core.optional_packages import needs_packages
from stretto.core.redaction import redact
from stretto.errors import DataError, UsageError
from stretto.streams.source import BrokerSource, Start

_COUNT: Final = 1000
"""Messages that are requested at once."""
_WAIT: Final = 0.5
"""Seconds for which a request waits for messages."""
_TIMEOUT: Final = 10.0
"""Seconds for answers of the brokers."""
_REFRESH: Final = 30.0
"""Seconds between two looks for new partitions, and for another topic with the same name."""
_TOPIC_ID: Final = "topic"
_CLUSTER: Final = "cluster "
"""Begins the id of a cluster, which stands in for that of a topic if the brokers tell none."""
_FIXED_SETTINGS: Final = {"enable.auto.commit": False, "auto.offset.reset": "error"}
"""With another reset the client would jump over removed messages without a word."""
_ADVICE: Final = "keep messages longer (retention.ms, retention.bytes), or train with more agents"


class _ClientLog:
    """Takes the place of a logger, and keeps the last line. The client writes one for each failed connection."""

    def __init__(self) -> None:
        self.last_line = ""

    def log(self, level: int, template: str, *values: object) -> None:
        self.last_line = str(values[-1]).rpartition("]: ")[2]
        logger.debug(template, *values)


class KafkaTopic(BrokerSource):
    """Yields the values of the messages in all partitions of a topic, as bytes.

    A position holds the next offset of each partition, and the id of the topic: so another topic with the same name is
    noticed. What is trained is committed for a consumer group. (The partitions are assigned, and not subscribed to,
    since the training decides which agent gets which message. So the group never rebalances.) Messages without a value,
    which delete a key of a compacted topic, are skipped.

    Args:
        address: ``kafka://host:port[,host:port]/topic[?group=name&option=value]``. Other options go to the client, such
            as ``security.protocol``.
        start: Where to start without a checkpoint.
    """

    def __init__(self, address: str, start: Start) -> None:
        super().__init__(address, _ADVICE)
        parts = urlsplit(address)
        self._topic = parts.path.strip("/")
        if not self._topic or "/" in self._topic or not parts.netloc:
            raise UsageError(f"{self.name} names no topic: write kafka://host:9092/topic")
        if "@" in parts.netloc + parts.path:
            raise UsageError(f"{self.name}: Kafka takes a user and a password as ?sasl.username=…&sasl.password=…")
        with needs_packages("reading from Kafka", "confluent-kafka"):
            import confluent_kafka  # noqa: PLC0415
        self._kafka, self._address = confluent_kafka, address
        options = dict(parse_qsl(parts.query))
        self._group = options.pop("group.id", options.pop("group", "stretto"))
        self._settings: dict[str, Any] = {"bootstrap.servers": parts.netloc, **options}
        self._consumer: Any = None
        self._log = _ClientLog()
        self._start, self._offsets = start, dict[str, int]()
        self._topic_id = ""
        self._refresh_at = 0.0

    def seek(self, position: Any) -> None:
        """See :class:`~stretto.streams.source.MessageSource`."""
        self.take_lost()  # (they are found again)
        if self._consumer is None:
            self._consumer = self._create_consumer()
        self._offsets = self._first_offsets() if position is None else dict(position)
        self._topic_id = str(self._offsets.pop(_TOPIC_ID, ""))
        self._refresh()

    def blocks(self) -> Iterator[list[tuple[Any, Any]]]:
        """See :class:`~stretto.streams.source.BlockSource`."""
        self._assign()
        while True:
            if time.monotonic() >= self._refresh_at and self._refresh():
                self._assign()
            first = self._request(self._consumer.poll, _WAIT)
            if first is None:
                self._ask_for_offsets(self._kafka.OFFSET_END)  # (to the client, brokers that are gone look quiet)
                yield []
                continue
            # (consume() alone would wait until all have arrived.)
            block, error = self._take_values([first, *self._request(self._consumer.consume, _COUNT, 0.0)])
            if block:
                yield block
            if error is not None:
                if error.code() != self._kafka.KafkaError._AUTO_OFFSET_RESET:  # noqa: SLF001  (a public constant)
                    raise ConnectionError(error.str())
                self._refresh()
                self._assign()

    def commit(self, position: Any) -> None:
        """Commit these offsets for the consumer group."""
        offsets = [self._partition(n, offset) for n, offset in position.items() if n != _TOPIC_ID]
        try:
            self._consumer.commit(offsets=offsets, asynchronous=False)
        except self._kafka.KafkaException as e:
            error = e.args[0]
            advice = " (if other consumers have subscribed with this group, choose another one, as ?group=name)"
            raise DataError(f"group {self._group}: {error.str()}{advice if error.code() > 0 else ''}") from e

    def close(self) -> None:
        """Leave the brokers."""
        if self._consumer is not None:
            self._consumer.close()
            self._consumer = None

    def _create_consumer(self) -> Any:
        try:
            return self._kafka.Consumer(
                {**self._settings, "group.id": self._group, **_FIXED_SETTINGS}, logger=self._log
            )
        except self._kafka.KafkaException as e:
            reason = redact(self._address, e.args[0].str())
            raise UsageError(f"the Kafka client does not take the options of {self.name}: {reason}") from None

    def _take_values(self, messages: list[Any]) -> tuple[list[tuple[Any, Any]], Any]:
        """Return the messages up to the first error, each with its position, and that error or None."""
        block: list[tuple[Any, Any]] = []
        for message in messages:
            if message.error() is not None:
                return block, message.error()
            self._offsets[str(message.partition())] = message.offset() + 1
            if message.value() is not None:
                block.append(({**self._offsets, _TOPIC_ID: self._topic_id}, message.value()))
        return block, None

    def _first_offsets(self) -> dict[str, int]:
        self._offsets = {str(n): 0 for n in self._describe_cluster().topics[self._topic].partitions}
        offsets = self._ask_for_offsets(
            self._kafka.OFFSET_END if self._start == "latest" else self._kafka.OFFSET_BEGINNING
        )
        if self._start == "committed":
            found = self._request(self._consumer.committed, list(map(self._partition, offsets)), timeout=_TIMEOUT)
            offsets |= {str(partition.partition): partition.offset for partition in found if partition.offset >= 0}
        return offsets

    def _refresh(self) -> bool:
        """Add new partitions, and start again if the topic is another one. Return whether the offsets have changed."""
        before, cluster = self._offsets, self._describe_cluster()
        # Only the controller describes topics. Brokers that name none of them as the controller would never answer.
        topic_id = self._find_topic_id() if cluster.controller_id in cluster.brokers else ""
        if not self._topic_id or self._topic_id.startswith(_CLUSTER):
            topic_id = topic_id or (f"{_CLUSTER}{cluster.cluster_id}" if cluster.cluster_id else "")
        is_comparable = topic_id.startswith(_CLUSTER) == self._topic_id.startswith(_CLUSTER)
        if self._topic_id and topic_id and is_comparable and topic_id != self._topic_id:
            logger.warning(f"the Kafka topic {self._topic} was deleted and recreated: it is read from its beginning")
            self._offsets = {}
        self._offsets = {str(n): self._offsets.get(str(n), 0) for n in sorted(cluster.topics[self._topic].partitions)}
        self._topic_id, self._refresh_at = topic_id or self._topic_id, time.monotonic() + _REFRESH
        return self._offsets != before

    def _describe_cluster(self) -> Any:
        cluster = self._request(self._consumer.list_topics, self._topic, timeout=_TIMEOUT)
        topic = cluster.topics[self._topic]
        if topic.error is not None or not topic.partitions:
            raise ConnectionError(f"the topic {self._topic} cannot be read: {topic.error or 'it has no partitions'}")
        return cluster

    def _find_topic_id(self) -> str:
        """Return the id of the topic; "" if the brokers have none, or do not allow us to ask."""
        from confluent_kafka.admin import AdminClient  # noqa: PLC0415

        admin = AdminClient(self._settings, logger=self._log)  # (a client that is not referenced drops its requests)
        found = admin.describe_topics(self._kafka.TopicCollection([self._topic]), request_timeout=_TIMEOUT)
        try:
            topic_id = found[self._topic].result().topic_id
        except self._kafka.KafkaException as e:
            if e.args[0].code() == self._kafka.KafkaError._TIMED_OUT:  # noqa: SLF001  (a public constant)
                raise ConnectionError(e.args[0].str()) from e
            return ""
        return str(topic_id) if topic_id.get_most_significant_bits() or topic_id.get_least_significant_bits() else ""

    def _assign(self) -> None:
        """Continue at the offsets, or at the first message of a partition that no longer has its offset."""
        firsts, ends = map(self._ask_for_offsets, (self._kafka.OFFSET_BEGINNING, self._kafka.OFFSET_END))
        for number, offset in self._offsets.items():
            if offset > ends[number]:
                logger.warning(
                    f"partition {number} of the Kafka topic {self._topic} ends at {ends[number]}, and was read up to "
                    f"{offset}: it was recreated, or has lost messages. It is read from its beginning"
                )
                self._offsets[number] = firsts[number]
            elif offset < firsts[number]:
                self.report_lost(firsts[number] - offset, f"from offset {offset} of partition {number}")
                self._offsets[number] = firsts[number]
        self._consumer.assign([self._partition(n, offset) for n, offset in self._offsets.items()])

    def _ask_for_offsets(self, which: int) -> dict[str, int]:
        """Ask the leader of each partition for its first offset, or for that after its last message."""
        asked = [self._partition(n, which) for n in self._offsets]
        found = self._request(self._consumer.offsets_for_times, asked, timeout=_TIMEOUT)
        for partition in found:
            if partition.error is not None:
                raise ConnectionError(f"partition {partition.partition}: {partition.error.str()}")
        return {str(partition.partition): partition.offset for partition in found}

    def _partition(self, number: str, offset: int = 0) -> Any:
        return self._kafka.TopicPartition(self._topic, int(number), offset)

    def _request(self, call: Any, *args: Any, **options: Any) -> Any:
        """Call the client. Its errors become ``ConnectionError``, after which the source is read again."""
        try:
            return call(*args, **options)
        except self._kafka.KafkaException as e:
            self._log.last_line = ""
            self._consumer.poll(0)  # (delivers the log; a message that it takes is fetched again by the next blocks())
            raise ConnectionError("; ".join(filter(None, [e.args[0].str(), self._log.last_line]))) from e
