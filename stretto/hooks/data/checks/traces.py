"""Takes back what a probe has changed in a dataset, so that the script gets the samples that it gets alone."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from ...shared.generator_states import USED_DEVICES
from ...shared.script_code import is_of_script
from ..generators import KINDS, keeping
from ..own_generators import find_generators, list_parts, read_attributes


class Traces:
    """The generators and the counters of a dataset and of its transforms.

    It leaves other attributes alone, and the numbers of libraries. They may belong to a cache or a lock, which must
    remain consistent.
    """

    def __init__(self, dataset: object) -> None:
        self._dataset = dataset
        parts = (read_attributes(part) for _, part in list_parts([("dataset", dataset)]) if is_of_script(type(part)))
        self._parts = [(attributes, dict(attributes)) for attributes in parts if attributes]
        self._between: list[dict[str, Any]] = []

    def note_counters(self) -> None:
        """Call it between two readings of the same samples. A number counts if the second one changes it again."""
        self._between = [dict(attributes) for attributes, _ in self._parts]

    @contextmanager
    def removed(self) -> Iterator[None]:
        devices = [] if self._dataset is None else USED_DEVICES.list_generators()
        with keeping([*find_generators(dataset=self._dataset).values(), *devices]):
            yield
        for (attributes, before), between in zip(self._parts, self._between, strict=True):
            if any(issubclass(type(x), KINDS) and x is not before.get(name) for name, x in attributes.items()):
                attributes.clear()  # (it has made a generator for its first sample)
                attributes.update(before)
            counters = [name for name, x in before.items() if type(x) is int is type(attributes.get(name))]
            attributes.update({name: before[name] for name in counters if attributes[name] != between.get(name)})
