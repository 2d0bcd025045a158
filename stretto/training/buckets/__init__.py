"""Flat buckets, in which gradients and pseudo-gradients are exchanged, and what travels with them."""
