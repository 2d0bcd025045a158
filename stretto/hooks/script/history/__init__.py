"""What a script remembers of its training, which a restarted one gets from the leader."""
