"""Later releases must open a saved run and its ``run.json``.

A renamed field would silently get its default, and a field inserted into an array the value of its neighbor. So lines
are only ever added to ``format-1-fields.txt``, for fields with defaults. Any other change needs a new format.
"""

from pathlib import Path

from msgspec import inspect

from stretto.joined.launch import Launch
from stretto.joined.saved.format import SavedHeader
from stretto.launch.hosts.run import Run

FIELDS = Path(__file__).with_name("format-1-fields.txt")


def describe(kind, path):
    """Yield the path and the type of each value. An exclamation mark follows a field without a default."""
    if hasattr(kind, "fields"):
        is_array = getattr(kind, "array_like", isinstance(kind, inspect.NamedTupleType))
        for at, field in enumerate(kind.fields):
            yield from describe(field.type, f"{path}.{f'{at}:' * is_array}{field.encode_name}{'!' * field.required}")
    elif isinstance(kind, inspect.UnionType):
        for one in kind.types:
            yield from describe(one, path)
    elif isinstance(kind, inspect.TupleType):
        for at, one in enumerate(kind.item_types):
            yield from describe(one, f"{path}.{at}")
    elif isinstance(kind, inspect.DictType):
        yield from describe(kind.value_type, f"{path}{{}}")
    elif isinstance(kind, inspect.CollectionType):
        yield from describe(kind.item_type, f"{path}[]")
    else:
        yield f"{path} {type(kind).__name__.removesuffix('Type').lower()}"


def find_fields():
    kinds = {"Header": SavedHeader, "Run": Run, "Launch": Launch}
    return {line for name, kind in kinds.items() for line in describe(inspect.type_info(kind), name)}


def test_each_saved_field_keeps_its_name_and_place_and_type():
    recorded, found = set(FIELDS.read_text().splitlines()), find_fields()
    assert not recorded - found, "saved runs have these fields"
    assert not found - recorded, f"give these fields defaults, and add them to {FIELDS.name}"
