"""The interface of stores, their URLs, and signed values.

URLs are ``zk://host:2181/path`` and ``etcd://host:2379/path``; with TLS ``etcds://``.
"""

from __future__ import annotations

import hmac
import importlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

import msgspec

from stretto.core.decoding import decode_msgpack
from stretto.core.optional_packages import needs_packages
from stretto.core.redaction import redact
from stretto.errors import ProtocolError, Refused, UnknownName, UsageError
from stretto.membership.messages import MAX_MESSAGE_BYTES, Participant, View
from stretto.transport.addresses import split

STORE_TIMEOUT: Final = 10.0
"""Seconds to wait for a store that does not answer. It may be electing its own leader."""
SESSION_TIMEOUT: Final = 5.0
"""Seconds after which the store considers a silent process dead. Servers may enforce a higher minimum."""
SCHEMES: Final = {"zk": "zookeeper", "etcd": "etcd", "etcds": "etcd"}
"""The module for each URL scheme. ZooKeeper also needs the optional extra ``zookeeper``."""


class Store(Protocol):
    """The part of a store that belongs to one run. Create it after forking, since it has threads.

    All methods block. They raise ``NetworkError`` if the store does not answer within :data:`STORE_TIMEOUT`, and
    ``Refused`` if a stored value was not signed with the secret of this run.
    """

    def current_view(self) -> View | None:
        """Returns the current view, or None before the first one."""

    def decide(self, view: View) -> View:
        """Stores ``view`` if the current view is number ``view.number - 1``. Returns the current view after that."""

    def announce(self, participant: Participant) -> None:
        """Registers this process until :meth:`close`, or until it dies. May only be called once."""

    def participants(self) -> tuple[Participant, ...]:
        """Returns all registered processes, in the order of their registration."""

    def watch(self, on_change: Callable[[], object]) -> None:
        """From now on calls ``on_change()``, in another thread, when the view or the participants may have changed."""

    def delete_view(self) -> None:
        """Deletes the current view. For the coordinator of a new run, if no process of the last run is left."""

    def close(self) -> None:
        """Removes the registration of this process and closes the connection."""


@dataclass(frozen=True, slots=True)
class StoreUrl:
    """The address of a store.

    Attributes:
        scheme: A key of :data:`SCHEMES`.
        servers: Hosts and ports, which are tried in turn.
        path: The path of the run.
    """

    scheme: str
    servers: tuple[tuple[str, int], ...]
    path: str


def parse_store_url(url: str) -> StoreUrl:
    """Parses ``scheme://host:port,host:port/path``.

    >>> parse_store_url("zk://a:2181,b:2181/runs/7")
    StoreUrl(scheme='zk', servers=(('a', 2181), ('b', 2181)), path='/runs/7')

    Raises:
        UnknownName: The scheme is unknown.
        UsageError: The server or the path is missing.
    """
    scheme, _, rest = url.partition("://")
    if scheme not in SCHEMES:
        raise UnknownName("store", scheme, SCHEMES)
    servers, _, path = rest.partition("/")
    names = [name for name in path.split("/") if name]
    if not servers or not names:
        raise UsageError(
            f"{redact(url)!r} is incomplete; write {scheme}://host:port/path, with another path for each run"
        )
    return StoreUrl(scheme, tuple(split(server) for server in servers.split(",")), "/" + "/".join(names))


def open_store(url: str, secret: str) -> Store:
    """Connects to a store.

    Raises:
        UsageError: The URL is invalid, or a required package is not installed.
        NetworkError: The store does not answer.
    """
    parsed = parse_store_url(url)
    module_name = SCHEMES[parsed.scheme]
    with needs_packages(f"{parsed.scheme}://", "kazoo"):  # (etcd needs no package)
        module = importlib.import_module(f"stretto.membership.stores.{module_name}")
    store: Store = module.connect(parsed, Signer(secret, parsed))
    return store


_STORED_AS: Final = {View: "View", Participant: "Seat"}
"""The names of types in signatures. They must not change, so that values of older versions stay valid."""
_NAMES: Final = {View: "view", Participant: "participant"}
"""The names of types in error messages."""


class Signer:
    """Converts values to signed bytes and back. The signature is an HMAC-SHA256 with the secret of the run."""

    def __init__(self, secret: str, url: StoreUrl) -> None:
        self._key = hmac.digest(b"stretto store", secret.encode(), "sha256")
        self._path = url.path

    def sign(self, value: View | Participant) -> bytes:
        """Returns the signature and the serialized value."""
        body = msgspec.msgpack.encode(value)
        return self._signature(type(value), body) + body

    def verify[Value: (View, Participant)](self, kind: type[Value], data: bytes) -> Value:
        """Returns the value of signed bytes.

        Raises:
            Refused: The signature is wrong: the value has another secret, path or type.
            ProtocolError: The signature is right, but the value is invalid.
        """
        signature, body = data[:32], data[32:]
        if not hmac.compare_digest(signature, self._signature(kind, body)):
            raise Refused(
                f"the {_NAMES[kind]} stored at {self._path} was signed with another secret; choose another path, or "
                "give all processes the same STRETTO_SECRET"
            )
        if len(body) > MAX_MESSAGE_BYTES:
            raise ProtocolError(
                f"the {_NAMES[kind]} stored at {self._path} has {len(body)} bytes; the maximum is {MAX_MESSAGE_BYTES}"
            )
        try:
            return decode_msgpack(body, kind)
        except msgspec.MsgspecError as e:
            raise ProtocolError(f"the value stored at {self._path} is not a valid {_NAMES[kind]}: {e}") from e

    def _signature(self, kind: type[View] | type[Participant], body: bytes) -> bytes:
        text = b"%b\0%b\0%b" % (_STORED_AS[kind].encode(), self._path.encode(), body)
        return hmac.digest(self._key, text, "sha256")
