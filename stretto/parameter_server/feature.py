"""What parameter servers provide to an agent: see :class:`stretto.agent.servers.Servers`."""

from __future__ import annotations

from typing import Final

from stretto.agent.servers import Servers
from stretto.parameter_server import checks, connection, leasing
from stretto.parameter_server.training import handover


class _Servers:
    check_models = staticmethod(checks.check_models)
    check_switch = staticmethod(checks.check_switch)
    start = staticmethod(connection.start)
    create_shard = staticmethod(leasing.create_shard)
    fetch_state = staticmethod(handover.fetch_state)
    send_state = staticmethod(handover.send_state)
    send_earlier_state = staticmethod(handover.send_earlier_state)
    after_resume = staticmethod(handover.after_resume)


FEATURE: Final[Servers] = _Servers()
