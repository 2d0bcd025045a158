"""The only package that patches PyTorch and Python. ``points`` lists each function, and the order of its handlers."""
