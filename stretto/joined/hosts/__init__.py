"""Starts, finds and follows runs on real hosts, from the user's terminal."""
