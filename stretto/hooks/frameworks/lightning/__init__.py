"""The adapter of Lightning's ``Trainer``. Start with ``adapter``."""
