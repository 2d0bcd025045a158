"""Checks of the data. They warn, refuse and describe, and never change what a loader yields."""
