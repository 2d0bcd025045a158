"""Strategies with parameter servers: agents push gradients or pseudo-gradients, and pull weights."""
