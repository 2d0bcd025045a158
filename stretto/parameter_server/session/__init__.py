"""The parts of parameter servers that run in a communicator: they hold partitions, and send requests to others."""
