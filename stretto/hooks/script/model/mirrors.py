"""Parameters that a script overwrites with the tensors that its optimizers train, as offloading to the CPU does.

With an optimizer for each parameter, most of these copies are made before the exchange. No step follows the last one.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from ...shared.checksum import checksum, inner_tensors
from ...shared.devices import accelerator_in_use
from ...shared.parts import local_part
from .modules import Modules


@contextmanager
def keeping_mirrors(modules: Modules, trained: Collection[Tensor]) -> Iterator[None]:
    """A trainable parameter that no optimizer holds, and that equals a trained tensor in no module, follows it."""
    pairs = list(_find_pairs(modules, trained))
    yield
    with torch.no_grad():
        for mirror, x in pairs:
            mirror.copy_(x)


def _find_pairs(modules: Modules, trained: Collection[Tensor]) -> Iterator[tuple[Tensor, Tensor]]:
    """Equal tensors are paired in the order of their creation."""
    parameters = {id(p): p for one in modules for p in one.parameters.values()}
    bare = [local_part(x) for x in trained if parameters.pop(id(x), None) is None]
    if not bare:
        return
    for device in {x.device for x in (*parameters.values(), *bare) if x.device.type == accelerator_in_use()}:
        torch.get_device_module(device).synchronize(device)  # The copies may be under way on another stream.
    shapes = {x.shape for x in bare}
    candidates: dict[tuple[torch.Size, torch.dtype, int], list[Tensor]] = {}
    for x in (local_part(p) for p in parameters.values() if p.requires_grad):
        if x.shape in shapes and not (x.is_meta or inner_tensors(x)):
            candidates.setdefault((x.shape, x.dtype, checksum(x)), []).append(x)
    for x in bare:
        for dtype in {dtype for shape, dtype, _ in candidates if shape == x.shape}:
            if equal := candidates.get((x.shape, dtype, checksum(x.to(dtype)))):
                yield equal.pop(0), x
