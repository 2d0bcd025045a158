"""Lets a plain loop see batches of its own size, while its model computes only this machine's slice.

Say that a machine has the samples ``a b c`` of a batch of five::

    the loader loads and collates    a b c
    the loop gets                    a a b b c          ``rows``, ``layouts``
    the model gets                   a b c              ``loop``
    the loop gets back               A A B B C

So ``correct / len(dataset)`` has the right size. Only the first of equal rows passes its gradient to the model, times
5/3. That makes the gradient of a mean over five rows that of a mean over three. ``operations`` handles what else the
loop does with the rows: it draws noise for them, counts their tokens, and decides by them (``guards``).
``whole_values`` gives it the losses and the metrics of the whole batch, by its ``tape`` and by ``partial_sums``.

``loss/row_search.py`` finds the rows, and ``loss/comparison.py`` checks the gradients.
"""
