"""The machine process of ``stretto join``: the agent of one machine, and the parent of its command.

It outlives the command. So a script that crashes, restarts or finishes changes no membership: its machine stays in the
run, keeps the current weights, and takes part in exchanges with a weight of 0.

Begin with :mod:`stretto.joined.protocol.machine`. What it needs of the agent is in ``adapter.py``.
"""
