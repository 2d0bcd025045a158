"""Brings an agent back in step whose script is not where the scripts of the others are.

Nothing here inspects the script: the calls of its loader, backward pass and optimizer tell where it is. So explicit
scripts need this package too.
"""
