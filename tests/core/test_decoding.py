"""Typed values can be decoded in any thread."""

import ast
import re
import subprocess
import sys
from pathlib import Path

import stretto

RACE = """
import threading, msgspec
from stretto.core.decoding import decode_json

inside, has_decoded = threading.Event(), threading.Event()

def late():
    inside.set()
    has_decoded.wait(0.3)
    return int

class Inner(msgspec.Struct):
    number: "late()"

class Outer(msgspec.Struct):
    inner: Inner

def decode():
    assert decode_json(b'{"inner": {"number": 1}}', Outer) == Outer(Inner(1))
    has_decoded.set()

first = threading.Thread(target=decode)
first.start()
inside.wait()
decode()
first.join()
"""


def test_a_thread_may_decode_a_struct_while_another_one_first_examines_it():
    assert subprocess.run([sys.executable, "-c", RACE], check=False).returncode == 0


def test_no_module_decodes_typed_values_without_that_care():
    sources = {path: path.read_text("utf-8") for path in Path(stretto.__file__).parent.rglob("*.py")}
    found = [
        f"{path.name}:{node.lineno}"
        for path, source in sources.items()
        if re.search(r"msgspec\.\w+\.decode\(", source)
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call)
        and node.keywords
        and re.fullmatch(r"msgspec\.\w+\.decode", ast.unparse(node.func))
    ]
    assert not found
