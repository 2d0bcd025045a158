"""Takes the place of tiktoken, which would download GPT-2's vocabulary. Each letter is a token."""

from types import SimpleNamespace


def get_encoding(name):
    return SimpleNamespace(encode=lambda text, **_: [ord(letter) % 256 for letter in text], decode=str)
