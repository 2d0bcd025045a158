"""The file in which a machine saves its run."""
