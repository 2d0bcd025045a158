"""Owns the result of a joined run, from the check of its destination until it is home.

*Home* is the machine where the user has started the run. ``docs/details/joined-runs.md`` has the rules.
"""
