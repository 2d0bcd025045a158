"""Chooses the division and the exchange of a run, without I/O or state. Start with ``choice.py``."""
