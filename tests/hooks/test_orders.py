"""What the orders of a machine process do to the tensors of a rank."""

import weakref

import pytest
import torch
from torch import nn

from stretto.hooks.messages.rounds import Add, Read, Write
from stretto.hooks.script.model.tensors import TrainedTensors
from stretto.hooks.script.optimizers.states import OptimizerStates, WeightKeys, count_steps
from stretto.hooks.shared.master_weights import MasterWeights

NAME = "0.0.0.0"


def follow(optimizer):
    tensors = TrainedTensors()
    tensors.before_step("0.0", optimizer.param_groups)
    masters = MasterWeights(list(tensors.living.values()))
    masters.find([optimizer])
    return tensors, OptimizerStates([optimizer], masters)


def test_rows_are_written_to_their_place_and_added_from_the_offset_with_the_weights_in_the_state():
    p, memory = nn.Parameter(torch.ones(3, dtype=torch.bfloat16)), torch.tensor([0.5, 0, 0])
    optimizer = torch.optim.SGD([{"params": [p], "train_mode": True}])
    state = optimizer.state[p] = {"exact": torch.full((3,), 1 + 2**-12), "z": torch.full_like(p, 3)}
    tensors, states = follow(optimizer)
    tensors.write(memory.view(torch.uint8), Write({NAME: 0}, rows={NAME: (1, 2)}))
    tensors.receive(memory.view(torch.uint8), Add({NAME: 0}, {NAME: (1, 2)}), states.add)
    assert memory.tolist() == [0.5, 1, 0]
    assert p.tolist() == (state["exact"] - 2**-12).tolist() == (state["z"] - 2).tolist() == [1, 1.5, 1]


@pytest.mark.parametrize("gradient", [torch.nan, 1e15])
@pytest.mark.parametrize("kind", [torch.optim.AdamW, torch.optim.Adagrad, torch.optim.RMSprop])
def test_a_repaired_optimizer_steps_like_a_new_one(kind, gradient):
    p, fresh = nn.Parameter(torch.ones(3)), nn.Parameter(torch.ones(3))
    optimizer, p.grad = kind([p]), torch.full((3,), gradient)
    optimizer.step()
    tensors, states = follow(optimizer)
    tensors.receive(torch.ones(3).view(torch.uint8), Read({NAME: 0}), states.overwrite)
    states.restart(WeightKeys())
    p.grad = fresh.grad = torch.ones(3)
    optimizer.step()
    kind([fresh]).step()
    assert p.equal(fresh)


def test_a_repair_gives_slow_weights_the_shared_ones_and_a_checkpoint_still_tells_all_steps():
    p, keys = nn.Parameter(torch.ones(3)), WeightKeys()
    optimizer, resumed, p.grad = torch.optim.Adam([p]), torch.optim.Adam([p]), torch.ones(3)
    optimizer.step()
    state = optimizer.state[p]
    state["slow"] = torch.ones(3)
    for _ in range(2):
        keys.find([optimizer])
        state["slow"].fill_(torch.nan)
        follow(optimizer)[1].restart(keys)
        assert state["slow"].equal(p) and not state["exp_avg"].any()
        optimizer.step()
    resumed.load_state_dict(optimizer.state_dict())
    assert count_steps(resumed) == 3


def test_slow_weights_that_once_looked_like_masters_undo_no_step():
    p = nn.Parameter(torch.ones(1, dtype=torch.bfloat16))
    optimizer = torch.optim.SGD([p])
    optimizer.state[p] = {"slow": p.detach().clone()}
    tensors, states = follow(optimizer)
    p.data += 2
    tensors.receive(torch.tensor([0.5]).view(torch.uint8), Add({NAME: 0}), states.add)
    assert p.item() == 3.5


def test_a_frozen_tensor_that_the_script_drops_is_freed():
    tensors, groups = TrainedTensors(), [{"params": [torch.ones(2)]}]
    tensors.before_step("0", groups)
    dropped = weakref.ref(groups[0]["params"].pop())
    assert dropped() is None


def test_a_new_tensor_is_found_although_python_gives_it_the_id_of_a_dropped_one():
    tensors, parameters = TrainedTensors(), []
    for _ in range(20):
        parameters.clear()
        parameters.append(torch.ones(2, requires_grad=True))
        tensors.before_step("0", [{"params": parameters}])
    assert len(tensors) == 20
