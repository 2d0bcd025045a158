"""Turns the state of a run, and its reasons, into sentences and figures for the user. Nothing here changes a run."""
