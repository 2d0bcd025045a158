"""Sparse gradients of embeddings are sent as rows, each once, from memory shared with the communicator."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor, nn

from stretto.errors import UsageError
from stretto.parameter_server import Rows
from stretto.parameter_server.sparse_embeddings import RowBuffer, rows_of, sparse_parameters
from stretto.workloads.models import MatrixFactorization


def allocate(nbytes: int) -> Tensor:
    return torch.zeros(nbytes, dtype=torch.uint8)


def gradient_of(looked_up: list[int], height: int = 9, width: int = 3, dtype: torch.dtype = torch.float32) -> Tensor:
    """Return the gradient of a table after these lookups. The n-th lookup has the gradient n, n + 1, …."""
    values = torch.arange(len(looked_up)).view(-1, 1) + torch.arange(width)
    return torch.sparse_coo_tensor(
        torch.tensor([looked_up], dtype=torch.int64), values.to(dtype), (height, width), check_invariants=True
    )


lookups = st.lists(st.integers(0, 8), max_size=20)


@given(lookups, st.sampled_from([torch.float32, torch.float64]))
def test_rows_of_equals_coalescing_the_gradient(looked_up: list[int], dtype: torch.dtype) -> None:
    gradient = gradient_of(looked_up, dtype=dtype)
    found = rows_of(gradient)
    assert found.rows.tolist() == sorted(set(looked_up)) and found.rows.dtype == torch.int64
    assert found.values.shape == (len(found.rows), 3) and found.values.dtype == dtype
    assert torch.equal(found.values, gradient.coalesce().values())
    assert torch.equal(torch.zeros(9, 3, dtype=dtype).index_add_(0, found.rows, found.values), gradient.to_dense())


def test_rows_are_copied_to_the_allocated_memory() -> None:
    given_out: list[Tensor] = []
    shelf = RowBuffer(torch.zeros(9, 3), lambda n: given_out.append(allocate(n)) or given_out[-1])
    gradient = gradient_of([8, 4, 8])
    held, (memory,) = shelf.copy_in(rows_of(gradient)), given_out
    for x in (held.rows, held.values):
        assert memory.data_ptr() <= x.data_ptr() and x[-1:].data_ptr() < memory.data_ptr() + len(memory)
    held.values.zero_()
    assert rows_of(gradient).values.tolist() == [[1, 2, 3], [2, 4, 6]]


@given(st.lists(lookups, max_size=6), st.sampled_from([torch.float32, torch.float64]))
def test_the_row_buffer_can_be_reused_for_every_batch(batches: list[list[int]], dtype: torch.dtype) -> None:
    shelf = RowBuffer(torch.zeros(9, 3, dtype=dtype), allocate)
    for looked_up in batches:
        whole = rows_of(gradient_of(looked_up, dtype=dtype))
        held = shelf.copy_in(whole)
        assert torch.equal(held.rows, whole.rows) and torch.equal(held.values, whole.values)


@given(st.lists(st.integers(0, 5000), min_size=1, max_size=30))
def test_the_row_buffer_doubles_when_full_up_to_the_size_of_the_table(counts: list[int]) -> None:
    taken: list[int] = []
    shelf = RowBuffer(torch.zeros(5000, 3), lambda n: taken.append(n) or allocate(n))
    for count in counts:
        shelf.copy_in(Rows(torch.arange(count), torch.ones(count, 3)))
    row = 8 + 3 * 4
    assert max(taken, default=0) <= 5000 * row
    assert sum(taken) <= 4 * max(256, *counts) * row
    assert taken == sorted(set(taken))


def test_a_batch_without_lookups_has_no_rows() -> None:
    empty = RowBuffer(torch.zeros(9, 3), allocate).copy_in(rows_of(gradient_of([])))
    assert empty.rows.shape == (0,) and empty.values.shape == (0, 3)


@pytest.mark.parametrize("make", [nn.Embedding, nn.EmbeddingBag], ids=["Embedding", "EmbeddingBag"])
def test_sparse_gradients_with_repeated_lookups_equal_the_dense_gradient(
    make: Callable[..., nn.Module],
) -> None:
    gradients = []
    for sparse in (True, False):
        torch.manual_seed(0)
        embedding = make(7, 3, sparse=sparse)
        for batch in ([[5, 1], [1, 1]], [[5, 2], [0, 5]]):
            embedding(torch.tensor(batch)).square().sum().backward()
        gradients.append(embedding.weight.grad)
    found = rows_of(gradients[0])
    assert found.rows.tolist() == [0, 1, 2, 5]
    torch.testing.assert_close(torch.zeros(7, 3).index_add_(0, found.rows, found.values), gradients[1])


def test_sparse_parameters_finds_each_sparse_embedding_once() -> None:
    one, other = MatrixFactorization(4, 3, 2, sparse=True), nn.Embedding(5, 2, sparse=True)
    other.weight.requires_grad_(False)
    again = nn.Embedding(4, 3, sparse=True)
    again.weight = one.users.weight
    found = sparse_parameters([one, nn.ModuleList([other, nn.Embedding(2, 2), again, nn.Linear(2, 2)])])
    assert [id(p) for p in found] == [id(one.users.weight), id(one.items.weight)]
    assert sparse_parameters([MatrixFactorization(4, 3, 2)]) == []


def test_a_sparse_embedding_that_shares_its_weight_with_a_dense_layer_raises_an_error() -> None:
    model = nn.ModuleDict({"tokens": nn.Embedding(4, 2, sparse=True), "head": nn.Linear(2, 4, bias=False)})
    model["head"].weight = model["tokens"].weight
    with pytest.raises(UsageError, match=r"tokens has sparse gradients and shares its weight with head.weight"):
        sparse_parameters([model])


def test_a_dense_gradient_of_a_sparse_embedding_raises_an_error() -> None:
    embedding = nn.Embedding(4, 2, sparse=True)
    nn.functional.linear(embedding(torch.tensor([1])), embedding.weight).sum().backward()
    with pytest.raises(UsageError, match=r"shape \[4, 2\] is not sparse by rows, since its weight is also used"):
        rows_of(embedding.weight.grad)


def test_max_norm_on_a_sparse_embedding_raises_an_error() -> None:
    with pytest.raises(UsageError, match=r"tokens has max_norm=1, .* use max_norm=None, or sparse=False"):
        sparse_parameters([nn.ModuleDict({"tokens": nn.Embedding(4, 2, sparse=True, max_norm=1.0)})])
