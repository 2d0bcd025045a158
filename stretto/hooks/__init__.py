"""What ``stretto join`` loads into the Python of the training script, which need not have Stretto.

There this package has the name ``_stretto_hooks``, so its imports are relative. It needs only Python 3.10 and
PyTorch 2.4, and uses NumPy if the script's Python has it.
"""
