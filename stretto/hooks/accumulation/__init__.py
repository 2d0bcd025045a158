"""Shares the micro-batches of a plain loop that accumulates gradients by itself. Start with ``loop``.

Every machine runs the whole loop. Three rules divide its work:

1. For another machine's micro-batch, ``backward()`` does nothing (``loop``).
2. The gradients are summed before the script reads one (``sums``).
3. The forward pass of such a micro-batch is deferred, and the script gets *stand-ins* for its results. They are
   computed if the script needs them. After ``backward()``, single numbers are estimated instead (``micro_batch``).
   The step's last micro-batch makes up for their errors (``numbers``).
   A frozen teacher or encoder is deferred too (``frozen``).

The first two give the script its own training. The third only saves time, so it yields to any doubt.

With two micro-batches and two machines, machine 0 computes the first. For the second, ``model(x)`` and the loss are
stand-ins, ``backward()`` only all-reduces, and ``loss.item()`` then returns the loss that machine 1 has sent.
"""
