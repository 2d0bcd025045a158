"""Whole trainings on slow networks, beside one machine, DDP and torchft."""
