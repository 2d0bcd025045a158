"""Streams of messages: each is trained once, in the order of its arrival, whatever happens to the source."""

from __future__ import annotations

import itertools
import json
import math
import os
import shutil
import time
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path
from threading import Event, Timer
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from stretto.data import describe_loader
from stretto.errors import DataError, UsageError
from stretto.streams import MessageCounts, files, reader
from stretto.streams.files import FileLines
from stretto.streams.findings import common_shape, shape_of
from stretto.streams.shard import MessageShard, NoGroup
from stretto.streams.stream import MessageStream


class Numbers:
    """A source of an own kind: counts, and ends at ``end``."""

    def __init__(self, end: int, at: dict[int, Any] | None = None) -> None:
        self.end, self.at, self.next = end, at or {}, 0
        self.committed: list[int] = []

    def seek(self, position: int | None) -> None:
        self.next = position or 0

    def __iter__(self) -> Iterator[tuple[int, Any]]:
        for number in range(self.next, self.end):
            yield number + 1, self.at.get(number, number)

    def commit(self, position: int) -> None:
        self.committed.append(position)


def tensor(message: Any) -> torch.Tensor:
    return torch.tensor([int(message)])


class Group(NoGroup):
    """Shares messages by a function, which may repeat what another shard has shared."""

    def __init__(self, share: Callable[[Callable[[], bytes]], bytes]) -> None:
        self.share = share  # type: ignore[method-assign]


def shard(source: Any, batch_size: int = 4, share: Any = None, **options: Any) -> MessageShard:
    """Return a shard whose batches are full, if the source has an end. Others end when nothing has come for a while."""
    names = {"rank", "size", "manual_commit", "before_batch"}
    settings = {name: options.pop(name) for name in names & options.keys()}
    has_end = isinstance(source, Numbers)
    ends = {"idle_timeout": None, "max_wait": math.inf} if has_end else {"idle_timeout": 0.3, "max_wait": 0.1}
    options = {"parse": tensor} | ends | options
    loader = describe_loader(MessageStream(source, **options), batch_size, shuffle=None)
    return MessageShard(loader, group=Group(share) if share else NoGroup(), **settings)


class Together:
    """Lets shards in one process exchange messages: the first one runs, and then the others repeat it."""

    def __init__(self) -> None:
        self.sent: list[bytes] = []

    def first(self, offer: Callable[[], bytes]) -> bytes:
        self.sent.append(offer())
        return self.sent[-1]

    def other(self) -> Callable[[Any], bytes]:
        sent = iter(self.sent)
        return lambda offer: next(sent)


def numbers(batches: Any) -> list[list[int]]:
    return [batch.flatten().tolist() for batch in batches]


def flat(batches: Any) -> list[int]:
    return [n for batch in batches for n in batch.flatten().tolist()]


def test_agents_train_each_message_once_and_make_equally_many_steps() -> None:
    together, source = Together(), Numbers(103)
    shards = [shard(source, share=together.first, rank=0, size=3)]
    passes = [numbers(shards[0])]
    for rank in (1, 2):
        shards.append(shard(Numbers(0), share=together.other(), rank=rank, size=3))
        passes.append(numbers(shards[-1]))
    steps = list(zip(*passes, strict=True))
    assert sorted(n for step in steps for part in step for n in part) == list(range(103))
    assert all(max(map(max, a)) < min(map(min, b)) for a, b in itertools.pairwise(steps))
    assert {each.ledger.checksum for each in shards} == {shards[0].ledger.checksum}
    assert source.committed[-1] == 103


def test_messages_of_an_agent_that_died_are_trained_by_the_others() -> None:
    own = shard(Numbers(40), size=2, manual_commit=True)
    batches, trained = iter(own), []
    for step in range(3):
        trained += next(batches).flatten().tolist()
        own.commit([0, 1] if step < 2 else [0])  # the other agent dies in the third step
    own.update_members(None, 0, 1)
    for batch in batches:
        trained += batch.flatten().tolist()
        own.commit()
    others = {4, 5, 6, 7, 12, 13, 14, 15}  # (what the other one had trained before)
    assert sorted(trained) == sorted(set(range(40)) - others)


def test_a_saved_shard_continues_with_the_messages_that_are_not_trained() -> None:
    source = Numbers(50)
    first = shard(source, 4)
    trained = flat(itertools.islice(first, 5))
    state = json.loads(json.dumps(first.state_dict()))
    second = shard(Numbers(60), 4)
    second.load_state_dict(state)
    assert trained + flat(second) == list(range(60))
    with pytest.raises(DataError, match="belongs to a dataset"):
        second.load_state_dict(state | {"messages": ""})


def test_a_loop_that_was_left_is_continued_by_the_next_one() -> None:
    own = shard(Numbers(20), 4)
    first = flat(itertools.islice(own, 2))
    assert first + flat(own) == list(range(20))
    assert own.ledger.proof().startswith("20 samples of a stream, none twice")


def test_the_next_loop_makes_samples_by_its_own_function() -> None:
    source = Numbers(8)
    own = shard(source, 2)
    assert next(iter(own)).flatten().tolist() == [0, 1]
    tens = MessageStream(source, parse=lambda message: torch.tensor([10 * message]), idle_timeout=0.0)
    own.loader_options = describe_loader(tens, 2, shuffle=None)
    assert flat(own) == [20, 30, 40, 50, 60, 70]


def test_a_loop_ends_if_the_other_agents_have_ended_theirs() -> None:
    own = shard(Numbers(20), 4)
    batches = iter(own)
    next(batches)
    own.break_off()
    assert list(batches) == []


def test_malformed_repeated_and_late_messages_are_counted_and_named(capsys: pytest.CaptureFixture[str]) -> None:
    own = shard(
        Numbers(12, {0: [1, 2], 3: "no number", 6: 5, 8: -200}),
        parse=lambda message: torch.tensor(message if isinstance(message, list) else [int(message)]),
        key=str,
        time=lambda message: message if isinstance(message, int) else 0,
    )
    assert flat(own) == [1, 2, 4, 5, 7, -200, 9, 10, 11]
    assert own.counts == MessageCounts(malformed=2, repeated=1, late=1)
    named = capsys.readouterr().err
    assert "the malformed message that ends at 4 is left out: ValueError" in named
    assert "the repeated message that ends at 7 is left out" in named
    assert "the late message that ends at 9 is trained: 207 s older" in named


def test_many_samples_have_the_shape_of_each_unless_they_differ() -> None:
    x = torch.zeros(3)
    for sample in (x, (x, 1), (x, (x[:2], 0.5)), 7):
        assert common_shape([sample] * 3) == shape_of(sample)
    for other in (x[:2], x.double(), 1.0, None):
        assert common_shape([(x, 1), (other, 1)]) is None


def test_a_stream_of_malformed_messages_ends_with_an_error() -> None:
    with pytest.raises(DataError, match="all 7 messages are malformed"):
        list(shard(Numbers(7, dict.fromkeys(range(7), "x"))))
    with pytest.raises(DataError, match="100 messages in a row are malformed"):
        list(shard(Numbers(300, dict.fromkeys(range(50, 300), "x"))))


def test_a_growing_file_is_read_line_by_line_and_again_when_it_is_replaced(tmp_path: Path) -> None:
    path = tmp_path / "clicks.txt"
    path.write_text("0\n1\n\n2\n3")
    own = shard(path, 2, idle_timeout=None)
    batches = iter(own)
    assert next(batches).flatten().tolist() == [0, 1]
    assert next(batches).flatten().tolist() == [2]  # (the last line is not complete)
    with path.open("a") as file:
        file.write("3\n4\n")
    assert next(batches).flatten().tolist() == [33, 4]
    (tmp_path / "new").write_text("5\n6\n")
    (tmp_path / "new").rename(path)
    assert next(batches).flatten().tolist() == [5, 6]
    batches.close()  # type: ignore[attr-defined]
    other = shard(path, 2)
    path.write_text("a longer line\n7\n8\n")
    other.load_state_dict(own.state_dict())
    assert flat(other) == [7, 8]


def test_no_line_is_lost_or_cut_when_a_log_is_rotated_or_written_anew(tmp_path: Path) -> None:
    path = tmp_path / "log"
    path.write_text("0\n1\n")
    with path.open("a") as former:
        batches = iter(shard(path, 2, max_wait=math.inf, idle_timeout=None))
        assert next(batches).flatten().tolist() == [0, 1]
        path.rename(tmp_path / "log.1")
        path.write_text("4\n5\n")
        former.write("2\n3")  # (a program writes on until it opens the new file, and ends without a line break)
    assert next(batches).flatten().tolist() == [2, 3]
    assert next(batches).flatten().tolist() == [4, 5]
    path.write_text("600\n700\n")  # (the same file, and longer than before)
    assert next(batches).flatten().tolist() == [600, 700]
    batches.close()  # type: ignore[attr-defined]


def test_lines_of_a_file_that_was_rotated_while_nobody_read_it_are_trained(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(files, "_SETTLED", 0.0)
    path = tmp_path / "log"
    path.write_text("0\n1\n")
    first = shard(path, 2)
    assert flat(first) == [0, 1]
    path.write_text("0\n1\n2\n3\n")
    path.rename(tmp_path / "log.2")
    (tmp_path / "log.1").write_text("4\n5")
    (tmp_path / "log.tmp").write_text("900\n")
    path.write_text("6\n7\n")
    second = shard(path, 2, max_wait=math.inf, idle_timeout=None)
    second.load_state_dict(first.state_dict())
    assert flat(itertools.islice(second, 3)) == [2, 3, 4, 5, 6, 7]


def test_no_log_is_left_out_that_is_rotated_while_another_one_is_trained(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(files, "_SETTLED", 0.0)
    path = tmp_path / "log"
    path.write_text("0\n")
    lines = (line for _, line in filter(None, FileLines(str(path), "earliest")))
    assert next(lines) == "0"
    path.rename(tmp_path / "log.2")
    for hour, (name, text) in enumerate({"log.2": "1\n", "log.1": "2\n", "log": "3\n"}.items()):
        with (tmp_path / name).open("a") as file:
            file.write(text)
        os.utime(tmp_path / name, (hour, hour))
    assert [next(lines) for _ in range(3)] == ["1", "2", "3"]
    shutil.copy(path, tmp_path / "log.1")  # (as "copytruncate" of logrotate does)
    with (tmp_path / "log.1").open("a") as file:
        file.write("4\n")
    path.write_text("50\n60\n")
    assert [next(lines) for _ in range(3)] == ["4", "50", "60"]


def test_a_byte_order_mark_is_no_part_of_the_first_message(tmp_path: Path) -> None:
    path = tmp_path / "messages"
    path.write_bytes(b"\xef\xbb\xbf[0]\r\n[1]\r\n")
    assert flat(shard(path, 2, parse=lambda line: torch.tensor(json.loads(line)))) == [0, 1]


def test_batches_are_full_though_messages_are_left_out() -> None:
    own = shard(Numbers(50, {n: "x" for n in range(0, 50, 5)}), 4)
    assert [len(batch) for batch in own] == [4] * 10


def test_a_checkpoint_is_requested_once_when_no_message_has_arrived_for_a_moment(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    events = list[str]()

    class Saving(NoGroup):
        def wants_checkpoint(self) -> bool:
            return events[-1:] == ["batch"]

        def request_checkpoint(self) -> None:
            events.append("checkpoint")

    class Pausing(Numbers):
        def __iter__(self) -> Iterator[Any]:
            for found in super().__iter__():
                while found[0] == 5 and "checkpoint" not in events:
                    time.sleep(0.01)
                    yield None
                yield found

    monkeypatch.setattr("stretto.streams.intake._QUIET", 0.0)
    loader = describe_loader(MessageStream(Pausing(6), parse=tensor, max_wait=0.0), 4, shuffle=None)
    for _ in MessageShard(loader, group=Saving()):
        events.append("batch")
    assert "checkpoint batch" in " ".join(events)
    assert ("checkpoint", "checkpoint") not in pairwise(events)


def test_the_others_hear_from_an_agent_that_waits_for_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    class Slow(Numbers):
        def __iter__(self) -> Iterator[Any]:
            while len(together.sent) < 3:
                time.sleep(0.001)
            yield from super().__iter__()

    monkeypatch.setattr("stretto.streams.intake._PULSE", 0.0)
    together = Together()
    assert flat(shard(Slow(4), share=together.first)) == [0, 1, 2, 3]


def test_the_others_hear_from_an_agent_that_waits_for_a_full_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    heard = list[bool]()

    class Pausing(Numbers):
        def __iter__(self) -> Iterator[Any]:
            for found in super().__iter__():
                ends = time.monotonic() + 5
                while found[0] == 3 and len(together.sent) < 3 and time.monotonic() < ends:
                    time.sleep(0.001)
                heard.append(len(together.sent) >= 3)
                yield found

    monkeypatch.setattr("stretto.streams.intake._PULSE", 0.0)
    together = Together()
    assert flat(shard(Pausing(4), share=together.first)) == [0, 1, 2, 3]
    assert heard[-1]


def test_a_stream_whose_slow_first_answer_comes_right_after_a_look_has_not_ended(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    looks, wait = list[int](), reader.MessageReader.wait

    def look(own: reader.MessageReader, count: int, until: float) -> int:
        looks.append(wait(own, count, time.monotonic() + 10))
        while own.reached_at is None:
            time.sleep(0.001)
        return looks[-1] if len(looks) > 1 else 0

    clock = SimpleNamespace(monotonic=lambda: time.monotonic() - (0.0 if looks else 1000.0))
    monkeypatch.setattr("stretto.streams.intake.time", clock)  # (the stream began long before the first look)
    monkeypatch.setattr(reader.MessageReader, "wait", look)
    assert flat(shard(Numbers(4), idle_timeout=100.0)) == [0, 1, 2, 3]


def test_a_stream_whose_source_opens_slowly_has_not_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    looks, wait = list[int](), reader.MessageReader.wait

    class Slow(Numbers):
        def seek(self, position: Any) -> None:
            while len(looks) < 3:
                time.sleep(0.01)
            monkeypatch.undo()
            super().seek(position)

    def look(own: reader.MessageReader, count: int, until: float) -> int:
        looks.append(wait(own, count, until))
        return looks[-1]

    monkeypatch.setattr("stretto.streams.intake._CONNECTING", 0.0)
    monkeypatch.setattr(reader.MessageReader, "wait", look)
    assert flat(shard(Slow(4), idle_timeout=0.1)) == [0, 1, 2, 3]


def test_the_latest_messages_of_a_file_begin_with_a_whole_line(tmp_path: Path) -> None:
    path = tmp_path / "log"
    path.write_text("0\n12")
    source = FileLines(str(path), "latest")
    source.seek(None)
    with path.open("a") as file:
        file.write("34\n")
    assert next(iter(source))[1] == "1234"  # type: ignore[index]


def test_a_file_that_does_not_exist_is_an_error_and_no_end(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"cliks\.txt cannot be read: FileNotFoundError"):
        list(shard(tmp_path / "cliks.txt"))


def test_large_messages_are_trained_in_whole_batches_though_few_of_them_are_read_ahead(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(reader, "_MAX_BYTES", 8)
    own = shard(Numbers(64), 16)
    assert [len(batch) for batch in own] == [16] * 4


def test_messages_without_a_key_are_not_repeated_ones() -> None:
    own = shard(Numbers(8, {5: 3}), key=lambda message: message if message % 2 else None)
    assert flat(own) == [0, 1, 2, 3, 4, 6, 7]


def test_parse_receives_the_same_at_the_agent_that_reads_and_at_others() -> None:
    together, kinds = Together(), list[type]()

    def parse(message: Any) -> torch.Tensor:
        kinds.append(type(message))
        return torch.tensor(message)

    for rank, share in ((0, together.first), (1, None)):
        source = Numbers(4 if rank == 0 else 0, {n: (n, n) for n in range(4)})
        list(shard(source, 2, share=share or together.other(), rank=rank, size=2, parse=parse))
    assert set(kinds) == {list}


def test_an_own_source_is_read_by_one_thread_at_a_time() -> None:
    class Queue(Numbers):
        """Waits for each message, and hands it out once, wherever it is asked."""

        arrived = Event()

        def __iter__(self) -> Iterator[tuple[int, Any]]:
            while self.next < 4:
                if self.next == 2:
                    self.arrived.wait()
                self.next += 1
                yield self.next, self.next - 1

    source = Queue(0)
    own = shard(source, 2)
    batches = iter(own)
    assert next(batches).flatten().tolist() == [0, 1]
    batches.close()  # type: ignore[attr-defined]  (the thread waits for the next message)
    Timer(0.2, source.arrived.set).start()
    assert flat(own) == [2, 3]


def test_exactly_the_messages_that_are_trained_are_committed_when_a_loop_is_left() -> None:
    source = Numbers(40)
    own = shard(source, 4, manual_commit=True)
    for step, _ in enumerate(own):
        own.commit()
        if step == 2:
            break
    assert source.committed[-1] == 12


def test_an_agent_that_takes_over_commits_what_was_trained_before() -> None:
    together = Together()
    assert flat(shard(Numbers(8), share=together.first, size=2)) == [0, 1, 2, 3]
    sent, source = iter(together.sent[:1]), Numbers(8)
    list(shard(source, share=lambda offer: next(sent, None) or offer(), rank=1, size=2))
    assert source.committed == [8]


def test_messages_of_an_agent_that_dies_in_the_last_exchange_are_trained_by_the_others() -> None:
    """With local steps all batches are committed by the exchange at the end of the loop."""
    exchanges = list[list[int]]()

    def exchange(end: bool) -> None:
        if end and not exchanges:
            exchanges.append([0])
            own.commit([0])
            own.update_members(None, 0, 1)
        elif end:
            own.commit()

    own = shard(Numbers(16), size=2, manual_commit=True, before_batch=exchange)
    assert sorted(flat(own)) == list(range(16))


def test_a_source_that_was_not_reached_at_first_is_asked_once_where_its_latest_message_is() -> None:
    class Unstable(Numbers):
        asked = 0

        def seek(self, position: int | None) -> None:
            self.asked += position is None
            super().seek(2 * self.asked)

        def __iter__(self) -> Iterator[tuple[int, Any]]:
            if self.asked == 1 and not self.at:
                self.at[0] = 0
                raise ConnectionError("try again")
            return super().__iter__()

    assert flat(shard(Unstable(6))) == [2, 3, 4, 5]


def test_addresses_that_cannot_be_read_are_refused_before_the_training() -> None:
    for source, start, words in (
        ("ftp://host/file", "earliest", "cannot be read as a stream"),
        ("clicks.txt", "committed", "stores no positions"),
        ("clicks.txt", "first", "is unknown"),
        ([1, 2, 3], "earliest", r"needs __iter__\(\)"),
        ("redis://127.0.0.1:1", "earliest", "names no stream"),
        ("kafka://127.0.0.1:1", "earliest", "names no topic"),
    ):
        with pytest.raises(UsageError, match=words):
            MessageStream(source, start)  # type: ignore[arg-type]
