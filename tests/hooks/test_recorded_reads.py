"""The record of a loop's reads: its values, its format and its bounds."""

import base64
import zlib

import pytest
import torch

from stretto.hooks.messages.leader import RecordPiece
from stretto.hooks.past.record import Recorder, to_tensor, unpack
from stretto.joined.protocol.record import Record


def record(recorder, *values):
    for value in values:
        recorder.add("read", value)
    recorder.end_interval(32)
    return unpack(recorder.pack(3).ranks[0])[32]["read"]


@pytest.mark.parametrize(
    "x",
    [
        torch.tensor(0.1),
        torch.tensor(torch.nan),
        torch.tensor(2**60 + 1),
        torch.tensor(1j),
        torch.tensor([True, False]),
        torch.arange(6).view(2, 3).T.bfloat16(),
        torch.empty(0, 3),
    ],
    ids=lambda x: f"{x.dtype}{[*x.shape]}",
)
def test_a_value_comes_back_bit_for_bit(x):
    [value] = record(Recorder(), x)
    torch.testing.assert_close(to_tensor(value, x), x, rtol=0, atol=0, equal_nan=True)


def test_a_piece_has_the_documented_format():
    recorder = Recorder()
    recorder.add("numpy int", torch.tensor([1, 2], dtype=torch.uint8))
    recorder.add("item float", 0.5)
    recorder.end_interval(32)
    text = zlib.decompress(base64.b64decode(recorder.pack(3).ranks[0]))
    assert text == b'{"32":{"numpy int":[["uint8",[2],"AQI="]],"item float":[0.5]}}'


def test_a_step_takes_no_value_from_its_device():
    recorder = Recorder()
    recorder.add("backward", torch.empty((), device="meta"))
    recorder.end_interval(32)
    with pytest.raises(NotImplementedError, match="meta"):
        recorder.pack(3)


def test_the_arrays_of_the_training_leave_room_for_those_of_an_evaluation():
    recorder = Recorder()
    large = torch.zeros(700_000)
    recorder.add("read", large)
    recorder.add("read", large)
    recorder.on_evaluation()
    assert [value is not None for value in record(recorder, large)] == [True, False, True]


def test_the_second_half_of_the_record_has_only_evaluations():
    recorder = Recorder()
    recorder.count_earlier(RecordPiece(16, 2, ("x" * 17_000_000,)))
    assert record(recorder, 0.5) == [None]
    recorder.on_evaluation()
    assert record(recorder, 0.5) == [0.5]


def test_a_machine_keeps_each_piece_once_until_its_record_is_full():
    ranks = ("x" * 12_000_000,)
    kept = Record(RecordPiece(last, last, ranks) for last in (1, 2, 2, 1, 3, 4))
    assert [piece.last for piece in kept.after(1)] == [2, 3] and kept.is_full
