"""What a rank decides in a training step. Real scripts and the simulator run the same code."""
