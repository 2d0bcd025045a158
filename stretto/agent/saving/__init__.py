"""Saves and loads the training state: in checkpoints, and for agents that join."""
