"""Simulates runs of ``stretto join``: the real protocol and agents, with toy scripts and hosts."""
