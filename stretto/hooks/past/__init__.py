"""Gives a restarted loop its *past*: its best loss, its patience and all else that it has learned of its training.

A script learns of its training only by reading tensors. Start with ``loop``.

1. While it trains, its reads go into a *record* (``reads``, ``record``), which all machines keep.
2. While it fast-forwards, it *replays*: each read returns the recorded value (``replay``).
3. So nothing needs to be computed (``skipping``, ``stand_ins``), loaded (``batches``) or shown (``output``).
4. At the place of the save, it gets the tensors and variables that it keeps (``own_tensors``, ``loop_state``).
5. If it needs anything else, it does not supply the result (``script/history/verdict.py``).

The third only saves time, so it yields to any doubt.

Say that a loop has read the validation losses 0.9, 0.5 and 0.7 with ``item()``, and then restarts. Its model now
returns stand-ins, but the same three calls return the same numbers. So its best epoch is the second again.
"""
