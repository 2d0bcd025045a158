"""A session creates its traffic with parameter servers only when a strategy needs it."""

from itertools import product
from unittest.mock import Mock

import pytest

from stretto.communicator.session.servers import NoTraffic
from stretto.core import Member, World
from stretto.parameter_server.session.server_traffic import ServerTraffic


def create():
    return ServerTraffic(7, Mock(), Mock(), Mock(), Mock())


def known(traffic):
    place = (traffic._joined_world, traffic._rank) if traffic._is_member else None
    return traffic._world, place


@pytest.mark.parametrize("length", range(5))
def test_it_knows_the_same_worlds_as_if_it_had_been_there_from_the_start(length):
    for calls in product(("enter_world", "leave_world", "removed_from_view"), repeat=length):
        early, waiting, late = create(), NoTraffic(), create()
        for number, call in enumerate(calls, 1):
            arguments = (World(number, (Member(7, "here", 0, ()),)), 5 - number) if call == "enter_world" else ()
            getattr(early, call)(*arguments)
            getattr(waiting, call)(*arguments)
        waiting.tell_worlds(late)
        assert known(late) == known(early), calls
