"""The programs in ``benchmarks/``, and the pages of results that they write."""

from __future__ import annotations

import importlib
import re
import sys
from pathlib import Path

import pytest

from benchmarks import __main__ as command_line
from benchmarks import pages

ROOT = Path(__file__).parents[2]
PROGRAMS = sorted(
    ".".join(path.relative_to(ROOT).with_suffix("").parts)
    for path in (ROOT / "benchmarks").rglob("*.py")
    if path.stem != "__main__" and "pages.run(main)" in path.read_text(encoding="utf-8")
)
OPTIONAL_PACKAGES = {"benchmarks.monitoring.costs": "playwright"}


@pytest.mark.parametrize("name", PROGRAMS)
def test_every_program_explains_its_options_and_has_a_quick_setting(
    name: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    if package := OPTIONAL_PACKAGES.get(name):
        pytest.importorskip(package)
    program = importlib.import_module(name)
    monkeypatch.setattr(sys, "argv", [name, "--help"])
    with pytest.raises(SystemExit) as ended:
        program.main()
    output = capsys.readouterr().out
    assert ended.value.code == 0 and "--quick" in output and f"python -m {name}" in output


def test_one_command_lists_all_programs(capsys: pytest.CaptureFixture[str]) -> None:
    assert command_line.main([]) == 0
    listed = re.findall(r"^(\w+\.\w+) +[A-Z]", capsys.readouterr().out, re.M)
    assert {f"benchmarks.{name}" for name in listed} >= {*PROGRAMS, "benchmarks.launch.soak"}
    assert "did you mean faults.recovery" in command_line.main(["fault.recover"])


def test_the_programs_of_a_folder_run_until_one_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    started = []
    monkeypatch.setattr("subprocess.call", lambda command: started.append(command[2:]) or 3 * (len(started) == 2))
    assert command_line.main(["auto", "--quick"]) == 3
    assert started == [["benchmarks.auto.extra_samples", "--quick"], ["benchmarks.auto.ladder", "--quick"]]


def test_every_page_names_a_command_that_exists() -> None:
    written = [*ROOT.glob("benchmarks/*/results/*.md")]
    assert written
    for path in written:
        command = re.search(r"^Written by `(?:python -m (benchmarks\S*?)|stretto [^`]+)[ `]", path.read_text(), re.M)
        assert command is not None, f"{path.name} does not name the command that writes it"
        assert command[1] is None or command[1] in PROGRAMS, f"{path.name}: there is no {command[1]}"
        assert command[1] is None or command[1].split(".")[1] == path.parents[1].name, f"{path} is misplaced"


def test_every_program_is_named_by_a_page_or_a_result() -> None:
    paths = [*ROOT.glob("docs/**/*.md"), *ROOT.glob("benchmarks/**/*.md")]
    text = "".join(path.read_text(encoding="utf-8") for path in paths)
    assert not [name for name in command_line.find_benchmarks() if name not in text]


def test_a_quick_run_does_not_overwrite_the_published_page(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(sys, "argv", ["program", "--quick"])
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    assert pages.parse(pages.make_parser("")).folder.parent == tmp_path
    monkeypatch.setattr(sys, "argv", [str(tmp_path / "program.py")])
    assert pages.parse(pages.make_parser("")).folder == tmp_path / "results"
