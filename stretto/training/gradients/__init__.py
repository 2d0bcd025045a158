"""Strategies that average gradients: during each backward pass (``allreduce``), or one step later (``delayed``)."""
