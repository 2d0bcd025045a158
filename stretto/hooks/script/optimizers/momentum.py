"""The momentum of an optimizer that makes local steps.

A momentum spreads each gradient over the next steps. If a step stands for N steps of the script alone, the same
coefficient would spread it over N times as much of the training. That lag cost more than the local steps themselves.
"""

from __future__ import annotations

from typing import Any

from torch.optim import Optimizer

from ...messages.rounds import Resume


def orthogonalizes(optimizer: Optimizer) -> bool:
    """Return whether it is Muon, which raises all directions of a gradient to one size, and so their errors too."""
    has_group = any(group.get("use_muon") or "ns_steps" in group for group in getattr(optimizer, "param_groups", ()))
    return has_group or "muon" in type(optimizer).__name__.lower()


def adapt_momentum(optimizer: Optimizer, group: dict[str, Any], resume: Resume) -> dict[str, Any]:
    """Return the settings that this group gets for its next step.

    Only Adam and Muon get any. The momentum of SGD also sets the length of its steps, and that of a schedule-free
    optimizer is needed between the steps.
    """
    if resume.shortening == 1 and not resume.averages_weights:
        return {}
    name = type(optimizer).__name__.lower()
    is_adam = "adam" in name and "train_mode" not in group and "d" not in group
    if is_adam and "betas" in group and not group.get("use_muon"):
        first, *others = group["betas"]
        # The momentum of a sparse row moves only when this machine uses the row, which may be many exchanges later.
        first = 0 * first if _is_sparse(group) else first**resume.shortening
        return {"betas": (first, *others)}
    if "momentum" in group and group.get("use_muon", True) and orthogonalizes(optimizer) and "sgd" not in name:
        return {"momentum": group["momentum"] ** resume.shortening}
    return {}


def _is_sparse(group: dict[str, Any]) -> bool:
    first = next((p.grad for p in group["params"] if p.grad is not None), None)
    return first is not None and first.is_sparse
