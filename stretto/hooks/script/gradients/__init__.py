"""A rank's gradients and losses, and its side of their all-reduce."""
