"""Releases with different messages have different protocol numbers, and so refuse each other."""

from __future__ import annotations

import dataclasses

import msgspec
import protocol
import pytest

from stretto.transport import handshake


def test_the_messages_are_those_recorded_for_this_protocol():
    recorded = set(protocol.RECORD.read_text(encoding="utf-8").splitlines())
    assert protocol.today() == recorded, "run: python tests/compatibility/protocol.py"
    assert {"Status", "Gradients", "Application", "Hello"} <= {line.split()[1].split(".")[0] for line in recorded}


@pytest.mark.parametrize("fields", [[("a", int), ("b", int, 0)], [("b", int)], [("a", str)], [("a", int, 1)]])
def test_a_change_deep_inside_a_message_is_noticed_but_a_move_is_not(fields):
    def describe(fields, module):
        inner = dataclasses.make_dataclass("Inner", fields)
        return protocol.describe(msgspec.defstruct("Outer", [("x", dict[str, list[inner]] | None)], module=module))

    assert describe([("a", int)], "there") == describe([("a", int)], "here") != describe(fields, "here")


def test_a_released_protocol_cannot_be_recorded_again(monkeypatch, tmp_path):
    monkeypatch.setattr(protocol, "RECORD", tmp_path / "record")
    monkeypatch.setattr(handshake, "VERSION", 8)
    with pytest.raises(SystemExit, match="is released"):
        protocol.record()
    assert not protocol.RECORD.exists()
