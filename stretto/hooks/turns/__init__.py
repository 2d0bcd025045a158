"""Lets each machine train some of the batches, while its loop makes all of its iterations. Start with ``loop``.

``shared/cycles.py`` says which batches those are. In another machine's turn, a step is *idle*:

1. The loader yields this machine's last batch again (``batches``), and the loop draws the same noise (``with_loader``).
2. The model returns what it has returned for that batch (``outputs``).
3. ``backward()`` and the update do nothing, and clipping repeats that of the last update (``gradients``).

So the loop sees ordinary tensors that fit each other, and its counters and schedules are its own. Only the update
matters to the model. All else just saves time, so a call that does not fit the last turn is computed.

A loop that makes its batches itself gets placeholders instead of the first two (``without_loader``).
"""
