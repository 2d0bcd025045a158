"""Stretto beside DDP, torchft and a script's own checkpoints."""
