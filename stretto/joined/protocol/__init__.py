"""What joined machines decide. Nothing here reads a clock, a socket, a file or a tensor."""
