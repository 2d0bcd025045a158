"""Each private name of PyTorch still does what Stretto expects. Run these first on a new release."""

from __future__ import annotations

import copy
import warnings
import weakref
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils.data import RandomSampler

from stretto.core import torch_internals as internals
from stretto.hooks.shared.torch_internals import is_alive


@pytest.fixture
def group() -> Iterator[Any]:
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield dist.group.WORLD
    dist.destroy_process_group()


def test_flatten_joins_the_elements_in_their_logical_order() -> None:
    assert internals.flatten([torch.tensor([[1, 2], [3, 4]]).t(), torch.tensor(5)]).tolist() == [1, 3, 2, 4, 5]


def test_lists_of_tensors_are_added_and_subtracted() -> None:
    tensors, others = [torch.tensor([1.0]), torch.tensor([2.0])], [torch.tensor([10.0]), torch.tensor([20.0])]
    internals.add_each_(tensors, others, 0.5)
    assert [x.item() for x in tensors] == [6, 12]
    assert [x.item() for x in internals.subtract_each(others, tensors)] == [4, 8]


def test_nested_containers_are_searched_and_mapped() -> None:
    tree = {"a": [1, (2, 3)], "b": 4}
    assert internals.tree_leaves(tree) == [1, 2, 3, 4]
    assert internals.tree_leaves(tree, is_leaf=lambda x: isinstance(x, tuple)) == [1, (2, 3), 4]
    assert internals.tree_map(lambda x: -x, tree) == {"a": [-1, (-2, -3)], "b": -4}


def test_a_sparse_tensor_is_read_without_coalescing() -> None:
    sparse = torch.sparse_coo_tensor([[2, 0, 2]], [1.0, 2.0, 3.0], (3,), check_invariants=True)
    assert internals.uncoalesced_indices(sparse).tolist() == [[2, 0, 2]]
    assert internals.uncoalesced_values(sparse).tolist() == [1, 2, 3]
    assert not internals.has_storage(sparse)
    assert internals.has_storage(torch.ones(1))


def test_a_tensor_of_a_subclass_shares_the_memory() -> None:
    x = torch.ones(2)
    parameter = internals.as_subclass(nn.Parameter, x, True)
    assert (type(parameter), parameter.requires_grad, parameter.data_ptr()) == (nn.Parameter, True, x.data_ptr())


def test_views_have_the_same_storage_and_are_counted() -> None:
    x, other = torch.ones(2), torch.ones(2)
    storage = x.untyped_storage()
    before = internals.count_uses([storage])
    view = x[1:]
    assert internals.count_uses([storage]) == before + 1
    assert internals.storage_id(view.untyped_storage()) == internals.storage_id(storage)
    assert internals.storage_id(other.untyped_storage()) != internals.storage_id(storage)


def test_a_shared_storage_is_alive_only_as_long_as_its_memory() -> None:
    """Only in older releases, such as 2.4, does the weak reference outlive the memory. ``.ci/mixed.py`` covers 2.4."""
    x = torch.ones(3).share_memory_()
    cached, found = StorageWeakRef(x.untyped_storage()), weakref.ref(x.untyped_storage())
    assert is_alive(found())
    del x
    assert cached.expired()
    assert found() is None or not is_alive(found())


def test_writes_are_counted_unless_they_are_hidden() -> None:
    x = torch.ones(1, requires_grad=True)
    loss, before = x.square().sum(), internals.count_writes(x)
    with torch.no_grad(), internals.hide_writes([x]):
        x.add_(1)
        assert internals.count_writes(x) == before + 1
    loss.backward()
    assert internals.count_writes(x) == before


def test_a_callback_runs_after_the_last_gradient() -> None:
    first, last, seen = torch.ones(1, requires_grad=True), torch.ones(1, requires_grad=True), []

    def hook(_: torch.Tensor) -> None:
        seen.append(internals.is_in_backward())
        internals.call_after_backward(lambda: seen.append(first.grad is not None and last.grad is not None))

    loss = (first * last).sum()
    loss.register_hook(hook)
    loss.backward()
    assert seen == [True, True]
    assert not internals.is_in_backward()


def test_a_failed_backward_pass_frees_the_callback_without_calling_it() -> None:
    references, calls = [], []

    def hook(_: torch.Tensor) -> None:
        def callback() -> None:
            calls.append(1)

        references.append(weakref.ref(callback))
        internals.call_after_backward(callback)

    x = torch.ones(1, requires_grad=True)
    x.register_hook(lambda _: 1 / 0)
    loss = x.sum()
    loss.register_hook(hook)
    with pytest.raises(ZeroDivisionError):
        loss.backward()
    assert (references[0](), calls) == (None, [])


def test_the_last_gradient_hook_is_the_one_registered_last() -> None:
    parameter = nn.Parameter(torch.ones(1))
    assert internals.last_gradient_hook(parameter) is None
    parameter.register_post_accumulate_grad_hook(print)
    handle = parameter.register_post_accumulate_grad_hook(repr)
    assert internals.last_gradient_hook(parameter) is repr
    handle.remove()
    assert internals.last_gradient_hook(parameter) is print


def test_batch_norms_and_instance_norms_have_one_base() -> None:
    assert all(issubclass(norm, internals.NormBase) for norm in (nn.BatchNorm2d, nn.SyncBatchNorm, nn.InstanceNorm1d))


def test_the_dicts_of_a_module_show_later_changes() -> None:
    module = nn.Module()
    dicts = internals.own_parameters(module), internals.own_children(module), internals.own_buffers(module)
    module.weight, module.child = nn.Parameter(), nn.BatchNorm1d(1)
    module.register_buffer("saved", torch.ones(1))
    module.register_buffer("unsaved", torch.ones(1), persistent=False)
    assert [list(one) for one in dicts] == [["weight"], ["child"], ["saved", "unsaved"]]
    assert internals.is_persistent(module, "saved")
    assert not internals.is_persistent(module, "unsaved")


def test_replacing_the_parts_of_a_copy_leaves_the_original() -> None:
    original, calls = nn.Linear(1, 1), []
    original.register_state_dict_pre_hook(lambda *_: calls.append("before saving"))
    original.register_state_dict_post_hook(lambda *_: calls.append("after saving"))
    original.register_load_state_dict_pre_hook(lambda *_: calls.append("before loading"))
    other = copy.copy(original)
    internals.replace_parts(other, {"scale": nn.Parameter()}, {"child": nn.Linear(1, 1, bias=False)})
    other.load_state_dict(other.state_dict())
    assert (list(other.state_dict()), calls) == (["scale", "child.weight"], [])
    assert (list(original.state_dict()), calls) == (["weight", "bias"], ["before saving", "after saving"])


@pytest.mark.slow
def test_the_step_hooks_of_an_optimizer_can_be_read() -> None:
    optimizer = torch.optim.SGD([nn.Parameter()])
    optimizer.register_step_pre_hook(print)
    optimizer.register_step_post_hook(repr)
    assert [list(hooks.values()) for hooks in internals.step_hooks(optimizer)] == [[print], [repr]]
    assert internals.has_step_hooks(optimizer)
    assert not internals.has_step_hooks(object.__new__(torch.optim.SGD))


def test_a_sampler_tells_whether_it_got_a_number_of_samples() -> None:
    assert internals.has_num_samples(RandomSampler(range(3), num_samples=3))
    assert not internals.has_num_samples(RandomSampler(range(3)))


@pytest.mark.slow
def test_the_local_part_of_a_dtensor_is_replaced(group: Any) -> None:
    from torch.distributed.tensor import DeviceMesh, DTensor

    whole = DTensor.from_local(torch.zeros(1), DeviceMesh.from_group(group, "cpu"))
    internals.set_local_tensor(whole, torch.ones(1))
    assert whole.to_local().tolist() == [1]


def test_the_timeout_of_a_group_is_changed_without_a_warning(group: Any) -> None:
    with warnings.catch_warnings(action="error"):
        internals.set_group_timeout(group, timedelta(seconds=7))
    assert group._get_backend(torch.device("cpu")).options._timeout == timedelta(seconds=7)


def test_a_gloo_group_works_without_a_default_group() -> None:
    gloo, x = internals.create_gloo_group(dist.HashStore(), 0, 1, "127.0.0.1", timedelta(seconds=7)), torch.ones(1)
    gloo.allreduce([x]).wait()
    assert (x.item(), gloo.options._timeout, dist.is_initialized()) == (1, timedelta(seconds=7), False)


def test_a_graph_is_freed_after_its_backward_pass() -> None:
    loss = torch.ones(2, requires_grad=True).exp().sum() + 1
    loss.backward(retain_graph=True)
    assert not internals.is_graph_freed(loss)
    loss.backward()
    assert internals.is_graph_freed(loss) and internals.is_graph_freed(loss / 2)
