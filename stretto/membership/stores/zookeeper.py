"""Membership views in ZooKeeper, through kazoo.

``PATH/view`` has the current view, and ``PATH/members`` one child for each registered process. The version of a node
counts how often it was changed, from 0. So view n is written if the version is n - 2. Processes are registered as
ephemeral sequential nodes: these disappear with their session, and their numbers give the order of registration.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from typing import Any, Final

from kazoo.client import KazooClient, KazooState
from kazoo.exceptions import (
    BadVersionError,
    ConnectionLoss,
    KazooException,
    NodeExistsError,
    NoNodeError,
    OperationTimeoutError,
    SessionExpiredError,
)
from kazoo.handlers.threading import KazooTimeoutError

from stretto.errors import NetworkError, Refused
from stretto.membership.messages import Participant, View
from stretto.membership.stores.base import SESSION_TIMEOUT, STORE_TIMEOUT, Signer, StoreUrl
from stretto.transport.addresses import join

_RETRIABLE: Final = (ConnectionLoss, SessionExpiredError, OperationTimeoutError)
_RETRY_DELAY: Final = 0.1


def connect(url: StoreUrl, signer: Signer) -> ZooKeeper:
    """Opens a session with the servers of ``url``.

    Raises:
        NetworkError: No server answers.
    """
    hosts = ",".join(join(*server) for server in url.servers)
    client = KazooClient(hosts, timeout=SESSION_TIMEOUT)
    try:
        client.start(STORE_TIMEOUT)
    except KazooTimeoutError as e:
        client.close()
        raise NetworkError(f"no ZooKeeper answered at {hosts} in {STORE_TIMEOUT:g} s; is it running there?") from e
    return ZooKeeper(client, url.path, signer)


class ZooKeeper:
    """A :class:`~stretto.membership.stores.Store` in ZooKeeper."""

    def __init__(self, client: KazooClient, path: str, signer: Signer) -> None:
        self._client, self._signer = client, signer
        self._view_path, self._members_path = f"{path}/view", f"{path}/members"
        self._participant: Participant | None = None
        self._closed = False
        self._run(lambda: client.ensure_path_async(self._members_path))
        client.add_listener(self._on_session_state)

    def current_view(self) -> View | None:
        """See :class:`Store`."""
        try:
            data, stat = self._run(lambda: self._client.get_async(self._view_path))
        except NoNodeError:
            return None
        view = self._signer.verify(View, data)
        if view.number != stat.version + 1:
            raise Refused(
                f"{self._view_path} has view {view.number}, but was written {stat.version + 1} times; choose another "
                "path"
            )
        return view

    def decide(self, view: View) -> View:
        """See :class:`Store`."""
        data = self._signer.sign(view)
        try:
            if view.number == 1:
                self._run(lambda: self._client.create_async(self._view_path, data))
            else:
                self._run(lambda: self._client.set_async(self._view_path, data, view.number - 2))
        except NodeExistsError, BadVersionError:
            pass  # another process was first, or this view was written before the connection broke
        except NoNodeError:
            raise NetworkError(
                f"{self._view_path} is gone: it was deleted while the run was active; start the run again"
            ) from None
        current = self.current_view()
        assert current is not None
        return current

    def announce(self, participant: Participant) -> None:
        """See :class:`Store`."""
        self._participant = participant
        data, path = self._signer.sign(participant), f"{self._members_path}/{participant.uid}-"
        self._run(lambda: self._client.create_async(path, data, ephemeral=True, sequence=True))

    def participants(self) -> tuple[Participant, ...]:
        """See :class:`Store`."""
        names = self._run(lambda: self._client.get_children_async(self._members_path))
        participants: dict[int, Participant] = {}
        for name in sorted(names, key=lambda name: name.rpartition("-")[2]):
            participant = self._read_participant(f"{self._members_path}/{name}")
            if participant is not None:
                participants.setdefault(participant.uid, participant)
        return tuple(participants.values())

    def _read_participant(self, path: str) -> Participant | None:
        try:
            data, _ = self._run(lambda: self._client.get_async(path))
        except NoNodeError:
            return None
        return self._signer.verify(Participant, data)

    def watch(self, on_change: Callable[[], object]) -> None:
        """See :class:`Store`."""

        def changed(*_: Any) -> None:
            on_change()

        self._client.DataWatch(self._view_path, changed)
        self._client.ChildrenWatch(self._members_path, changed)

    def delete_view(self) -> None:
        """See :class:`Store`."""
        with contextlib.suppress(NoNodeError):
            self._run(lambda: self._client.delete_async(self._view_path))

    def close(self) -> None:
        """See :class:`Store`."""
        self._closed = True
        self._client.stop()
        self._client.close()

    def _run(self, start: Callable[[], Any]) -> Any:
        """Returns the result of an asynchronous operation. Starts it again if the connection breaks."""
        deadline = time.monotonic() + STORE_TIMEOUT
        while True:
            try:
                return start().get(timeout=max(0.0, deadline - time.monotonic()))
            except KazooTimeoutError as e:
                raise NetworkError(f"ZooKeeper has not answered for {STORE_TIMEOUT:g} s; is it running?") from e
            except _RETRIABLE:
                time.sleep(_RETRY_DELAY)
            except NodeExistsError, BadVersionError, NoNodeError:
                raise
            except KazooException as e:
                raise NetworkError(
                    f"ZooKeeper has returned an error ({type(e).__name__} {e}); check its access control"
                ) from e

    def _on_session_state(self, state: str) -> None:
        """Registers again if the session was lost, and the node with it. kazoo opens a new session by itself."""
        if state == KazooState.LOST and self._participant is not None and not self._closed:
            self._client.handler.spawn(self.announce, self._participant)
