"""A test that a message is not printed could fail: the message exists."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def list_denied(nodes):
    """Return the phrases ``x`` of each ``assert x not in y``."""
    tests = (node.test for node in nodes if isinstance(node, ast.Assert))
    comparisons = (node for test in tests for node in ast.walk(test) if isinstance(node, ast.Compare))
    lefts = (node.left for node in comparisons if isinstance(node.ops[0], ast.NotIn))
    return [node for node in lefts if isinstance(node, ast.Constant) and " " in str(node.value).strip()]


def read_texts(source):
    """Return the phrases that a module denies, and its other strings apart from its docstrings."""
    nodes = list(ast.walk(ast.parse(source)))
    denied = list_denied(nodes)
    unsaid = {node.value for node in nodes if isinstance(node, ast.Expr)} | set(denied)
    texts = (node for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str))
    return denied, [node.value for node in texts if node not in unsaid]


def find_impossible(sources):
    """A phrase is possible if the product has it around any numbers, or if a test prints or expects it."""
    texts = {name: read_texts(source) for name, source in sources.items()}
    said = "\n".join(text for _, others in texts.values() for text in others)
    return [
        f"{name}:{node.lineno}: {node.value}"
        for name, (denied, _) in texts.items()
        for node in denied
        if not all(part.strip() in said for part in re.split(r"\d+", node.value))
    ]


def test_a_message_that_was_removed_is_found():
    product = '"""It was left out."""\nprint(f"machine {n} has caught up")'
    test = 'assert "machine 1 has caught" not in said and "left out" not in said'
    assert find_impossible({"product": product, "test": test}) == ["test:1: left out"]


@pytest.mark.slow
def test_no_test_denies_a_message_that_cannot_occur():
    paths = (path for folder in ("stretto", "tests") for path in (ROOT / folder).rglob("*.py"))
    assert find_impossible({path.relative_to(ROOT): path.read_bytes() for path in paths}) == []
