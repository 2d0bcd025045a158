"""A BERT with random weights that is small enough for tests, in a folder as Hugging Face saves models."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import pytest


def write_bert(folder: Path, words: Iterable[str]) -> str:
    """Write a model whose vocabulary has ``words``, and return its folder. Skip the test without transformers."""
    transformers = pytest.importorskip("transformers")
    folder.mkdir()
    vocabulary = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *sorted(set(words))]
    (folder / "vocab.txt").write_text("\n".join(vocabulary))
    transformers.BertTokenizerFast(str(folder / "vocab.txt")).save_pretrained(folder)
    sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}
    transformers.BertModel(transformers.BertConfig(vocab_size=len(vocabulary), **sizes)).save_pretrained(folder)
    return str(folder)
