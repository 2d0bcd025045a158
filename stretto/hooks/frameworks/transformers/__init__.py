"""The adapter of Hugging Face's ``Trainer``, and of TRL's subclasses. Start with ``adapter``."""
