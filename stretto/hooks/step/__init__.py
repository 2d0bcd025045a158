"""What a rank decides in a training step, without tensors, sockets or clocks. Start with ``controller``."""
