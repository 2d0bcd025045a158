"""Computes the whole batch of a plain loop's step whose other slices are missing, as after the loss of a machine.

The loop cannot be asked to run its body again. So its calls from batch to loss are recorded in the first steps
(``recording``), and repeated when needed (``forward_pass``). They count only if they reproduce the loss and the
gradients that the script has just computed for its own slice (``whole_batch``).
"""
