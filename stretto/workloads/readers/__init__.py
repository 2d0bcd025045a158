"""Reads users' files. ``stretto train`` and ``stretto predict`` read a kind of file with the same function.

A reader logs which files and columns it uses. Where a file allows several readings, :class:`~.choices.Choices` decides:
first what the user has named with ``--use``, then what the training has chosen, and only then a rule of the reader.
"""
