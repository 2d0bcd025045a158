"""What ``stretto join`` installs in the Python of the training script."""
