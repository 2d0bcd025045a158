"""Public modules can still be imported by their former paths."""

from __future__ import annotations

import sys
from importlib import import_module

import pytest

from stretto.core.former_modules import ALIASES, MOVED


@pytest.mark.parametrize("former", [*MOVED, "stretto.experiments.workloads.digits"])
def test_a_former_path_imports_the_same_module_and_warns(former: str) -> None:
    sys.modules.pop(former, None)
    with pytest.warns(DeprecationWarning, match=f"{former} has moved: import stretto") as warned:
        module = import_module(former)
    new = str(warned[-1].message).rpartition(" ")[2]
    assert module is import_module(new)
    assert module.__spec__ is not None and module.__spec__.name == new


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("former", ALIASES)
def test_an_alias_imports_the_same_module_without_a_warning(former: str) -> None:
    sys.modules.pop(former, None)
    assert import_module(former) is import_module(ALIASES[former])
