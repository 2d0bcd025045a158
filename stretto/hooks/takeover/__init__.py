"""Computes the whole batch of a plain loop's step whose other slices are missing, as after the loss of a machine.

The loop cannot be asked to run its body again. So its calls from batch to loss are recorded while the loss is tested,
and repeated when needed. They count only if they reproduce the loss and the gradients that the script
has just computed for its own slice (``whole_batch``).

Say that machine 1 is lost with samples 16 to 31. Machine 0 repeats ``criterion(model(x), y)`` on its samples 0 to 15,
and gets the script's loss again. So it loads all 32, makes the same calls, and offers their gradients instead.
"""
