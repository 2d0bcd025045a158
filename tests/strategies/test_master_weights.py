"""Master weights are told from other copies of the weights, or the script names them."""

import pytest
import torch

from stretto.errors import UsageError
from stretto.hooks.shared.master_weights import MasterWeights


def exchange(place, copies, weights=(1.0, 2.0), **attributes):
    """Change two weights to 5 after a step. Return the names of the optimizer's copies that have followed."""
    parameters = [torch.full((4,), x, dtype=torch.bfloat16) for x in weights]
    optimizer, masters = torch.optim.SGD(parameters), MasterWeights(parameters)
    copies = {name: [torch.full((4,), x) for x in values] for name, values in copies.items()}
    vars(optimizer).update(attributes, **(copies if place == "attribute" else {}))
    for index, p in enumerate(parameters):
        optimizer.state[p] = {} if place == "attribute" else {name: own[index] for name, own in copies.items()}
    if place == "reloaded state":
        optimizer.load_state_dict(optimizer.state_dict())
        copies = {name: [optimizer.state[p][name] for p in parameters] for name in copies}
    masters.find([optimizer])
    for p in parameters:
        p.fill_(5)
    masters.follow()
    return [name for name, own in copies.items() if any(x[0] == 5 for x in own)]


@pytest.mark.parametrize("place", ["state", "attribute", "reloaded state"])
def test_a_copy_of_the_initial_weights_is_left_alone(place):
    initial = {"initial": (1.0, 2 - 2**-7)}
    assert exchange(place, initial) == []
    assert exchange(place, initial | {"exact": (1.001, 2.001)}) == ["exact"]


@pytest.mark.parametrize(("place", "value"), [("state", 1.001), ("attribute", 1.001), ("attribute", 0.0)])
def test_copies_that_fit_equally_well_are_refused_until_the_script_names_one(place, value):
    arguments = place, {"first": (value, value), "second": (value, value)}, (value, value)
    with pytest.raises(UsageError, match=r"'first' and 'second'.*stretto_master_weights"):
        exchange(*arguments)
    assert exchange(*arguments, stretto_master_weights="second") == ["second"]
    assert exchange(*arguments, stretto_master_weights=None) == []
    with pytest.raises(UsageError, match="no master weights in 'third'"):
        exchange(*arguments, stretto_master_weights="third")
