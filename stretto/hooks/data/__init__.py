"""Divides the training data of an unchanged script among machines. docs/design.md has the rules.

Every machine computes the same order of the samples and takes its shard, so the machines need not communicate.
"""
