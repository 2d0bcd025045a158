"""Tools for the calls of a model: they describe and record calls, predict their outputs, and find side effects."""
