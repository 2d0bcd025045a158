"""Brings an agent back in step whose script is not where the scripts of the others are."""
