"""Joined machines describe their frozen weights where these are."""

import pytest
import torch
from support.devices import DEVICE, in_fork

from stretto.hooks.script.model.frozen import _describe

pytestmark = pytest.mark.network


@in_fork
def test_a_frozen_tensor_has_the_same_description_on_the_device() -> None:
    x = torch.arange(60.0).view(6, 10).bfloat16()
    assert _describe("x", x.to(DEVICE)) == _describe("x", x)
