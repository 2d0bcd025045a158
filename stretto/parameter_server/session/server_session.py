"""The session of a parameter server, which is a member like an agent but takes part in no rounds.

A server votes, and its death changes the view. It has no training process, so it asks to join as soon as it starts, and
is admitted without a barrier. What it holds and answers is the work of
:class:`~stretto.parameter_server.session.server_traffic.ServerTraffic`, as on an agent.
"""

from __future__ import annotations

from collections.abc import Callable

from stretto.codecs.metered import CodecMeter
from stretto.communicator.session import views
from stretto.communicator.session.interfaces import SessionContext
from stretto.core import Network
from stretto.core.round import RoundResult
from stretto.errors import StrettoError
from stretto.membership.messages import Report, View
from stretto.parameter_server.model import DEFAULT_FACTORIES, Factories
from stretto.parameter_server.session.server_traffic import ServerTraffic


class ServerSession:
    """One server in a run.

    Args:
        uid: the server's uid.
        on_error: called when the server cannot continue.
    """

    def __init__(
        self,
        uid: int,
        context: SessionContext,
        on_error: Callable[[StrettoError], object],
        factories: Factories = DEFAULT_FACTORIES,
    ) -> None:
        self._uid, self._context, self._on_error = uid, context, on_error
        self._view: View | None = None
        self._network = Network()
        self._frozen = False
        self._server_traffic = ServerTraffic(
            uid, context, _NoTrainer(), CodecMeter(context.cpu_seconds), self.fail, factories, is_server=True
        )

    @property
    def is_active(self) -> bool:
        """Whether the server is a member and its world has not ended."""
        return self._view is not None and not self._frozen

    def request_to_join(self) -> None:
        """Ask to become a member."""
        self._context.request_to_join("")

    def pause_at_barrier(self) -> None:
        """Do nothing: barriers concern training processes."""

    def freeze(self) -> Report:
        """End all exchanges of this world."""
        if not self._frozen:
            self._frozen = True
            self._stop_exchanges()
            self._context.event("frozen", view=self._view.number if self._view else 0)
        network = self._network
        return Report(self._uid, 0, False, b"", False, True, "", network.delay, network.rate)

    def enter_view(self, view: View) -> None:
        """Continue with the members of ``view``. If this server is not among them, ask to join."""
        rank = views.rank_in(view, self._uid)
        if rank is None:
            self.removed_from_view()
            return
        self._stop_exchanges()
        if self._view is not None and all(report.uid != self._uid for report in view.reports):
            self._context.disconnect_all()
        self._view, self._frozen = view, False
        self._network = Network(view.delay, view.rate)
        world = views.world_of(view)
        self._context.enter_world(world, rank)
        self._context.set_network(self._network)
        self._server_traffic.enter_world(world, rank)
        self._context.event("view", **views.log_fields(view), rank=rank)

    def removed_from_view(self) -> None:
        """Ask to join again, since the others have gone on without this server."""
        self._stop_exchanges()
        self._server_traffic.removed_from_view()
        self._context.disconnect_all()
        self._view, self._frozen = None, False
        self.request_to_join()

    def leave(self, on_done: Callable[[], object]) -> None:
        """The server was told to end. ``on_done()`` is called when others have what it holds."""
        self._server_traffic.hand_over(on_done)

    def fail(self, error: StrettoError) -> None:
        """Stop, and report the error."""
        self._stop_exchanges()
        self._on_error(error)

    def _stop_exchanges(self) -> None:
        self._server_traffic.leave_world()
        self._context.drop_channels()


class _NoTrainer:
    """A server has no training process, so no requests of its own."""

    def done(self, number: int, result: RoundResult | None) -> None:
        raise AssertionError(f"a server has no requests, but request {number} is done")

    def failed(self, number: int, error: StrettoError) -> None:
        raise error
