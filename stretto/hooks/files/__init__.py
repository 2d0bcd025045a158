"""Protects earlier files from a script that repeats a part of its training, or that only runs for a forecast.

``guard`` notices a change before it happens, ``undo_log`` holds the originals, and ``catch_up`` follows the training.
Only the last one imports torch, since a script may clear its folder before it does.
"""
