"""The part of a run's first lines that says how the learning rates are scaled."""

from __future__ import annotations

from stretto.joined.protocol.rates import full_factor, has_default_factor
from stretto.joined.protocol.run_state import RunConfig


def describe_factor(config: RunConfig, *, makes_fewer_steps: bool, max_shortening: int = 0) -> str:
    """Describe the factor on the learning rates; nothing if they stay as they are."""
    options = config.options
    if options.lr_factor not in (None, 1):
        return f"all learning rates are multiplied by {options.lr_factor:g}"
    if max_shortening == 1 or not has_default_factor(options, is_divided=makes_fewer_steps):
        return ""
    shares = config.all_shares
    factor = full_factor(shares, max_shortening)
    return f"Adam and its relatives get {factor:.3g} times their learning rate (--lr-factor 1 keeps it)"
