"""A rank's optimizers: their state, their learning rates and their schedulers."""
