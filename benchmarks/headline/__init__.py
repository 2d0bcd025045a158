"""Whole trainings on slow networks, beside one machine and DDP."""
