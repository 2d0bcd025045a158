"""Owns the result of a joined run, from the check of its destination until it is home.

*Home* is the machine where the user has started the run. ``docs/how-to/join-machines.md`` has the rules.
"""
