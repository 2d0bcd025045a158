"""A test that a message is not printed could fail: the message exists."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def list_texts(tree):
    return [node for node in ast.walk(tree) if isinstance(node, ast.Constant) and isinstance(node.value, str)]


def list_denied(tree):
    """Return the phrases ``x`` of each ``assert x not in y``."""
    tests = (node.test for node in ast.walk(tree) if isinstance(node, ast.Assert))
    comparisons = (node for test in tests for node in ast.walk(test) if isinstance(node, ast.Compare))
    lefts = (node.left for node in comparisons if isinstance(node.ops[0], ast.NotIn))
    return [node for node in lefts if isinstance(node, ast.Constant) and " " in str(node.value).strip()]


def list_said(tree):
    """Return the strings of a module, apart from its docstrings and the phrases that it denies."""
    unsaid = {node.value for node in ast.walk(tree) if isinstance(node, ast.Expr)} | set(list_denied(tree))
    return [node.value for node in list_texts(tree) if node not in unsaid]


def find_impossible(product, tests):
    """A phrase is possible if the product has it around any numbers, or if a test prints or expects it."""
    said = "\n".join(text for tree in (*product, *tests.values()) for text in list_said(tree))
    return [
        f"{name}:{node.lineno}: {node.value}"
        for name, tree in tests.items()
        for node in list_denied(tree)
        if not all(part.strip() in said for part in re.split(r"\d+", node.value))
    ]


def test_a_message_that_was_removed_is_found():
    product = ast.parse('"""It was left out."""\nprint(f"machine {n} has caught up")')
    test = ast.parse('assert "machine 1 has caught" not in said and "left out" not in said')
    assert find_impossible([product], {"test": test}) == ["test:1: left out"]


@pytest.mark.slow
def test_no_test_denies_a_message_that_cannot_occur():
    def parse(folder):
        return {str(path.relative_to(ROOT)): ast.parse(path.read_bytes()) for path in (ROOT / folder).rglob("*.py")}

    assert find_impossible(parse("stretto").values(), parse("tests")) == []
