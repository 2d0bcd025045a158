"""Defers a frozen teacher or encoder in the micro-batches of other machines. Start with ``calls``.

Such a call may come before its micro-batch, or belong to an evaluation. So its results are *promises*, which are never
estimated, and which a micro-batch records like any other input. Reading one does not compute the trained model.
"""
