"""Starts the processes of an agent whose model is split, and keeps them in step."""
