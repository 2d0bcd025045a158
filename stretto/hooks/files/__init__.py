"""Protects earlier files from a script that repeats a part of its training, or that only runs for a forecast.

``guard`` notices a change before it happens, and ``undo_log`` holds the originals. Nothing here imports torch, since a
script may clear its folder before it does. ``shared_paths`` protects the copies of ``--local`` from each other.
"""
