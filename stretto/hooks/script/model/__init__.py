"""The tensors and modules of a rank's model, and what a round does to them."""
