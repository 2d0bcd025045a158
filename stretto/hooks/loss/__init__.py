"""Tests whether slices of a batch keep the script's loss, and finds the weight of each slice.

For a few steps, ``trace`` follows each sample from the loader through the script's operations, by the ``rules`` for its
``labels``. That shows where samples first meet. Slices keep the loss if they meet only in sums and means, and the loss
is a linear combination of these ``terms``. In all later steps, ``weights`` reads from the autograd graph what each term
was divided by. ``check`` runs the tests by their ``schedule``, and ``weighing`` applies the weights.

A test ends with a ``comparison`` of the gradients. For a ``plain_loop``, it also finds the rows that ``hooks/filling``
needs.

In ``F.cross_entropy(model(x), y)``, samples first meet in the mean, so a slice with 30 of the batch's 40 labels gets
the weight 3/4. In ``images @ texts.T``, they meet in a product, so the batches stay whole.
"""
