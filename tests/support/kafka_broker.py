"""A Kafka broker for tests, at an address that stays the same when its topics are created anew.

The broker is the one that librdkafka has for tests: it speaks Kafka's protocol, and keeps 5 MB of each partition. It
names no valid controller, so nobody can ask it for the id of a topic. A proxy in front of it corrects that.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable
from contextlib import suppress
from threading import Thread

import pytest


class KafkaBroker:
    """Attributes: ``address``; ``is_cut``: whether requests get no answer, as if the cable were pulled."""

    def __init__(self) -> None:
        self._kafka = pytest.importorskip("confluent_kafka")
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._port = self._listener.getsockname()[1]
        self._connections: list[socket.socket] = []
        self.address, self.is_cut = f"kafka://127.0.0.1:{self._port}", False
        self.forget_topics()
        Thread(target=self._accept, daemon=True).start()

    def forget_topics(self) -> None:
        self._producer = self._kafka.Producer({"test.mock.num.brokers": 1, "log_level": 3})
        cluster = self._producer.list_topics(timeout=10)
        (broker,) = cluster.brokers.values()
        self._broker_port, name = broker.port, cluster.cluster_id.encode()
        self._corrections = {
            b"127.0.0.1" + struct.pack("!i", broker.port): b"127.0.0.1" + struct.pack("!i", self._port),
            name + struct.pack("!i", cluster.controller_id): name + struct.pack("!i", broker.id),
        }

    def produce(self, values: Iterable[object], partition: int = 0) -> None:
        for value in values:
            self._producer.produce("clicks", None if value is None else str(value), key="k", partition=partition)
        assert self._producer.flush(10) == 0

    def close(self) -> None:
        for connection in (self._listener, *self._connections):
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
            connection.close()
        del self._producer

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, broker = self._listener.accept()[0], socket.create_connection(("127.0.0.1", self._broker_port))
                self._connections += client, broker
                for ends in ((client, broker), (broker, client)):
                    Thread(target=self._forward, args=ends, daemon=True).start()

    def _forward(self, source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            while length := source.recv(4, socket.MSG_WAITALL):
                message = source.recv(int.from_bytes(length), socket.MSG_WAITALL)
                for wrong, right in self._corrections.items():
                    message = message.replace(wrong, right)
                if not self.is_cut:
                    target.sendall(length + message)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)
