"""An optimizer gets back the state that it has saved."""

from __future__ import annotations

import torch

from stretto.checkpoint.state_dict import load_local_state_dict, local_state_dict
from stretto.training.model_state import load_shared_part_state, shared_part_state


class OwnOptimizer(torch.optim.SGD):
    pass


def test_the_state_of_an_optimizer_keeps_its_dtypes():
    p, exact = torch.ones(2, dtype=torch.bfloat16), torch.tensor([1.001, 0.3])
    saving, loading = (OwnOptimizer([{"params": [torch.ones(1)]}, {"params": [p]}]) for _ in range(2))
    saving.state[p] = {"exact": exact, "indices": torch.tensor([257]), "factors": [{"left": exact}, (exact, None)]}
    load_local_state_dict(loading, local_state_dict(saving))
    torch.testing.assert_close(loading.state_dict()["state"], saving.state_dict()["state"], rtol=0, atol=0)


def test_what_an_optimizer_changes_while_it_loads_stays():
    p = torch.ones(2, dtype=torch.bfloat16)
    optimizer = OwnOptimizer([p])
    optimizer.state[p]["moment"] = torch.ones(2)
    optimizer.register_load_state_dict_post_hook(lambda loaded: loaded.state[p]["moment"].zero_())
    load_local_state_dict(optimizer, local_state_dict(optimizer))
    assert not optimizer.state[p]["moment"].any()


def test_adam_can_continue_in_another_dtype():
    def step(optimizer):
        (p,) = optimizer.param_groups[0]["params"]
        p.grad = torch.ones_like(p)
        optimizer.step()
        return optimizer.state[p]["step"]

    saving, loading = (torch.optim.Adam([torch.ones(2, dtype=dtype)]) for dtype in (torch.float32, torch.bfloat16))
    step(saving)
    load_local_state_dict(loading, local_state_dict(saving))
    assert step(loading) == 2


def test_an_optimizer_learns_that_its_parameter_groups_were_loaded():
    optimizer, loaded = OwnOptimizer([torch.ones(2)]), []
    optimizer.register_load_state_dict_post_hook(loaded.append)
    load_shared_part_state(optimizer, shared_part_state(optimizer, local=True))
    assert loaded == [optimizer]
