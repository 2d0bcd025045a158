"""Strategies with local steps: local SGD, DiLoCo, gossip and elastic averaging."""
