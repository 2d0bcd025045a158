"""A rank's connection to its machine process, and through that to the leader."""
