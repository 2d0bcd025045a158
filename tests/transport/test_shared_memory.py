"""Shared memory of agents on one machine: memory, barriers and all-reduce. Agents are threads here."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from support.for_each import for_each
from torch import Tensor

from stretto.errors import PeerLost, UsageError
from stretto.transport.shared_memory import SMALL_BYTES, Barrier, SharedMemory, SharedMemoryAllReduce


def run_agents(size: int, train: Callable[[SharedMemoryAllReduce], Any]) -> list[Any]:
    """Call ``train(all_reduce)`` for every agent, with a communicator thread for each; return what each returned or
    raised.
    """
    shared = SharedMemory.create(SharedMemoryAllReduce.nbytes(size))
    all_ = [
        SharedMemoryAllReduce(SharedMemory.open(os.getpid(), shared.fd, shared.nbytes), rank, size)
        for rank in range(size)
    ]
    results: list[Any] = [None] * size
    failures: list[Exception] = []

    def run(rank: int) -> None:
        try:
            results[rank] = train(all_[rank])
        except BaseException as e:
            results[rank] = e

    trainers = [threading.Thread(target=run, args=(rank,), daemon=True) for rank in range(size)]
    for all_reduce in all_:
        all_reduce.start_reducing(failures.append)
    for t in trainers:
        t.start()
    for t in trainers:
        t.join(60)
    assert not any(t.is_alive() for t in trainers), "a trainer hangs"
    for all_reduce in all_:
        all_reduce.stop()
    shared.close()
    assert not failures
    return results


def allocate(
    all_reduce: SharedMemoryAllReduce, numel: int, dtype: torch.dtype = torch.float32
) -> tuple[Tensor, Tensor]:
    """Return a tensor in shared memory with the agent's numbers, and an empty one for the mean."""
    memories = [SharedMemory.create(numel * dtype.itemsize) for _ in range(2)]
    all_reduce.register(memories)
    x, mean = (memory.tensor(0, numel, dtype) for memory in memories)
    return x.copy_(numbers(all_reduce.rank, numel, dtype)), mean


def numbers(rank: int, numel: int, dtype: torch.dtype = torch.float32) -> Tensor:
    return torch.randn(numel, generator=torch.Generator().manual_seed(rank)).to(dtype)


def reduced(
    all_reduce: SharedMemoryAllReduce, numel: int, dtype: torch.dtype = torch.float32, times: int = 1
) -> Tensor:
    x, mean = allocate(all_reduce, numel, dtype)
    for _ in range(times):
        all_reduce.wait(all_reduce.submit(x, mean.zero_(), 1 / all_reduce.size))
    assert torch.equal(x, numbers(all_reduce.rank, numel, dtype)), "an input was written"
    return mean.clone()


def in_order_of_ranks(size: int, numel: int, dtype: torch.dtype) -> Tensor:
    """Compute the expected mean. In float16 each tensor is scaled first, because the sum may overflow."""
    before, after = (1 / size, 1.0) if dtype == torch.float16 else (1.0, 1 / size)
    total = numbers(0, numel, dtype) * before
    for rank in range(1, size):
        total += numbers(rank, numel, dtype) * before
    return total.mul_(after)


@pytest.mark.sampled(25)
@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 2, 3, 5])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.float16], ids=str)
@pytest.mark.parametrize("numel", [0, 1, 777, SMALL_BYTES // 4, SMALL_BYTES // 4 + 1, 200_003])
def test_all_agents_get_the_same_mean_summed_in_the_order_of_ranks(size: int, dtype: torch.dtype, numel: int) -> None:
    expected = in_order_of_ranks(size, numel, dtype)
    for got in run_agents(size, lambda all_reduce: reduced(all_reduce, numel, dtype)):
        assert torch.equal(got, expected)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("numel", [10, SMALL_BYTES])
def test_hundreds_of_rounds_reuse_slots_and_requests(numel: int) -> None:
    for got in run_agents(3, lambda all_reduce: reduced(all_reduce, numel, times=300)):
        assert torch.equal(got, in_order_of_ranks(3, numel, torch.float32))


def test_many_all_reduces_may_be_in_progress_and_awaited_in_any_order() -> None:
    """As in backward: small and large buckets are submitted one after the other, and awaited together."""
    sizes = [10, SMALL_BYTES, 20, 2 * SMALL_BYTES, *range(30, 60)]

    def train(all_reduce: SharedMemoryAllReduce) -> list[bool]:
        memories = [SharedMemory.create(4 * sum(sizes)) for _ in range(2)]
        all_reduce.register(memories)
        xs, means = (memory.tensor(0, sum(sizes), torch.float32).split(sizes) for memory in memories)
        for x in xs:
            x.copy_(numbers(all_reduce.rank, len(x)))
        handles = [all_reduce.submit(x, mean, 0.5) for x, mean in zip(xs, means, strict=True)]
        for handle in reversed(handles):
            all_reduce.wait(handle)
        return [torch.equal(mean, in_order_of_ranks(2, len(mean), torch.float32)) for mean in means]

    assert all(all(right) for right in run_agents(2, train))


@pytest.mark.parametrize("numel", [10, SMALL_BYTES])
def test_waiting_agents_get_an_error_when_the_world_ends_and_keep_their_input(numel: int) -> None:
    met = threading.Barrier(2)

    def train(all_reduce: SharedMemoryAllReduce) -> Any:
        x, mean = allocate(all_reduce, numel)
        all_reduce.wait(all_reduce.submit(x, mean, 0.5))
        met.wait(60)
        if all_reduce.rank == 1:
            return "gone"
        handle = all_reduce.submit(x, mean, 0.5)
        threading.Timer(0.05, all_reduce.stop).start()
        with pytest.raises(PeerLost, match="membership of agent 0 has changed"):
            all_reduce.wait(handle)
        return all_reduce.is_finished(handle), torch.equal(x, numbers(0, numel))

    assert run_agents(2, train) == [(False, True), "gone"]


def test_another_process_of_the_agent_can_stop_the_exchange() -> None:
    over = threading.Event()
    shared = SharedMemory.create(SharedMemoryAllReduce.nbytes(2))
    all_reduce = SharedMemoryAllReduce(shared, 0, 2, over.is_set)
    x, mean = allocate(all_reduce, 10)
    handle = all_reduce.submit(x, mean, 0.5)
    over.set()
    with pytest.raises(PeerLost):
        all_reduce.wait(handle)


@pytest.mark.parametrize("numel", [10, SMALL_BYTES])
def test_a_finished_round_can_be_read_after_the_world_has_ended(numel: int) -> None:
    """A round is finished when all agents have done their part, even if the training process has not noticed it yet."""
    done = threading.Barrier(2)

    def train(all_reduce: SharedMemoryAllReduce) -> Tensor:
        x, mean = allocate(all_reduce, numel)
        handle = all_reduce.submit(x, mean, 0.5)
        if numel == SMALL_BYTES:
            all_reduce.wait(handle)
        done.wait(60)
        all_reduce.stop()
        assert all_reduce.is_finished(handle)
        return all_reduce.result(handle, torch.empty(numel)).clone()

    for got in run_agents(2, train):
        assert torch.equal(got, in_order_of_ranks(2, numel, torch.float32))


@pytest.mark.slow
@for_each("numel", [10, SMALL_BYTES])
def test_results_of_a_long_round_are_not_mixed_up_after_the_world_has_ended(numel: int) -> None:
    """The round has more buckets than there are slots, or requests."""
    count, done = 80, threading.Barrier(2)

    def train(all_reduce: SharedMemoryAllReduce) -> list[float]:
        memories = [SharedMemory.create(count * numel * 4) for _ in range(2)]
        all_reduce.register(memories)
        xs, means = (memory.tensor(0, count * numel, torch.float32).view(count, numel) for memory in memories)
        xs.copy_(torch.arange(count)[:, None])
        handles = [all_reduce.submit(x, mean, 0.5) for x, mean in zip(xs, means, strict=True)]
        while not all(all_reduce.is_finished(handle) for handle in handles):
            time.sleep(0.001)
        done.wait(60)
        all_reduce.stop()
        return [all_reduce.result(handle, torch.empty(numel)).unique().item() for handle in handles]

    assert run_agents(2, train) == [list(map(float, range(count)))] * 2


@for_each("bits", [31, 32, 33])
def test_a_barrier_works_beyond_the_32_bits_of_a_futex(bits: int) -> None:
    first = (1 << bits) - 3
    words = np.full(Barrier.num_words(2), first, np.int64)
    results = [0, 0]

    def train(rank: int) -> None:
        barrier = Barrier(words, rank, lambda: None)
        for number in range(first + 1, first + 7):
            barrier.arrive(number)
            barrier.wait(number)
            results[rank] = number

    both = [threading.Thread(target=train, args=(rank,), daemon=True) for rank in range(2)]
    for thread in both:
        thread.start()
    for thread in both:
        thread.join(60)
    assert results == [first + 6] * 2


def test_a_tensor_outside_shared_memory_raises_an_error() -> None:
    def train(all_reduce: SharedMemoryAllReduce) -> None:
        all_reduce.submit(torch.zeros(SMALL_BYTES), torch.zeros(SMALL_BYTES), 1.0)

    results = run_agents(2, train)
    assert all(isinstance(e, UsageError) and "allocate them there" in str(e) for e in results)


def test_registering_too_many_pieces_of_memory_raises_an_error() -> None:
    all_reduce = SharedMemoryAllReduce(SharedMemory.create(SharedMemoryAllReduce.nbytes(2)), 0, 2)
    with pytest.raises(UsageError, match="pass them to one call"):
        all_reduce.register([SharedMemory.create(1)] * 33)


# Arenas


def test_two_mappings_share_the_same_memory() -> None:
    mine = SharedMemory.create(1000)
    theirs = SharedMemory.open(os.getpid(), mine.fd, mine.nbytes)
    mine.tensor(8, 4, torch.float32).fill_(7.0)
    assert theirs.tensor(8, 4, torch.float32).tolist() == [7.0] * 4
    assert mine.bytes[:8].sum() == 0
    mine.close()
    theirs.close()


def test_new_memory_is_zeroed_and_has_whole_pages() -> None:
    memory = SharedMemory.create(1)
    assert memory.nbytes == os.sysconf("SC_PAGESIZE") and not memory.bytes.any()
    memory.close()


def test_memory_remains_usable_after_its_descriptor_is_closed() -> None:
    before = len(os.listdir("/proc/self/fd"))
    memory = SharedMemory.create(100)
    x = memory.tensor(0, 5, torch.float32)
    memory.close()
    x.fill_(3.0)
    assert x.tolist() == [3.0] * 5
    del memory, x
    assert len(os.listdir("/proc/self/fd")) <= before  # (other threads may close some)


def test_offsets_are_found_only_for_tensors_inside() -> None:
    memory = SharedMemory.create(4096)
    assert memory.offset_of(memory.tensor(128, 3, torch.float32)) == 128
    assert memory.offset_of(torch.zeros(3)) is None
    memory.close()


def test_memory_that_cannot_be_mapped_raises_an_error_with_advice() -> None:
    with pytest.raises(UsageError, match="--link tcp"):
        SharedMemory.open(2**22 - 1, 3, 4096)
