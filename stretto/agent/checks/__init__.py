"""Notices scripts that would train something else than their authors expect."""
