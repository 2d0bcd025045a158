"""The commands of the two tutorials work in the order of their pages, and print what these show."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from support.launched_scripts import wait_until

ROOT = Path(__file__).parents[2]
TUTORIAL, WITH_CALLS = (
    (ROOT / "docs" / name).read_text(encoding="utf-8") for name in ("tutorial.md", "how-to/write-a-script.md")
)
PATIENCE = 600
QUERIES = ("stretto status", "stretto logs")
"""The reader repeats these commands until they show the output."""
_MEASURED = re.compile(
    r"^\d(?=\| stretto)|(?<=, epoch )\d+|"
    r"\d\d:\d\d:\d\d|(?<=step )\d+|(?<=in epoch )\d+|\d+(?= steps)|(?<![\d.])\d+\.\d+(?![\d.])"
)


def commands(page: str) -> list[tuple[str, list[str]]]:
    """Return each command of the page, with the lines that it should print."""
    sessions = "".join(re.findall(r"```console\n(.*?)```", page, re.DOTALL))
    return [(lines[0], lines[1:]) for lines in map(str.splitlines, re.split(r"^\$ ", sessions, flags=re.M)[1:])]


def shows(output: str, lines: list[str]) -> bool:
    """Whether the output has these lines, except for times, steps, measured values, and who says a message."""
    output = re.sub(r"(machine \d) \(\S+\) has", r"\1 (laptop) has", output)
    return all(re.search(r"[\d.:]+".join(map(re.escape, _MEASURED.split(line))), output) for line in lines)


class Terminal:
    """A shell in the clone, with its own home directory. It remembers its directory and its variables."""

    def __init__(self, home: Path) -> None:
        self._setup = [f"cd '{ROOT}'"]
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self._environ = {"HOME": str(home), "PATH": path, "LANG": "C.UTF-8", "OMP_NUM_THREADS": "1"}

    def run(self, command: str, *, check: bool = True) -> str:
        ended = subprocess.run(
            ["bash", "-ec", "\n".join(["exec 2>&1", *self._setup, command])],
            env=self._environ,
            stdout=subprocess.PIPE,
            text=True,
            timeout=PATIENCE,
            check=False,
        )
        print(f"$ {command}\n{ended.stdout}")
        assert ended.returncode == 0 or not check
        if re.match(r"cd |\w+=", command):
            self._setup.append(command)
        return ended.stdout


@pytest.mark.parametrize(
    ("page", "script"), [(TUTORIAL, "trainer.py"), (WITH_CALLS, "train.py")], ids=["join", "calls"]
)
def test_the_page_shows_the_script_that_the_reader_runs(page: str, script: str) -> None:
    (shown,) = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    assert shown == (ROOT / "examples" / "tutorial" / script).read_text(encoding="utf-8").partition('"""\n\n')[2]


def follow(page: str, home: Path) -> str:
    """Run the commands of a page, and return their output."""
    terminal, transcript = Terminal(home), ""
    try:
        for command, lines in commands(page):
            if command in QUERIES:
                wait_until(lambda: shows(terminal.run(f"sleep 2; {command}"), lines), PATIENCE)  # noqa: B023
            else:
                transcript += (output := terminal.run(command))
                assert shows(output, lines), command
    finally:
        terminal.run("stretto stop --now", check=False)
    return transcript


@pytest.mark.proof
@pytest.mark.network
def test_a_reader_with_one_machine_can_follow_the_tutorial(tmp_path: Path) -> None:
    losses = re.findall(r"test loss (\S+),", follow(TUTORIAL, tmp_path))
    assert len(losses) >= 3 and list(map(float, losses)) == pytest.approx([float(losses[0])] * len(losses), abs=2e-4)
    first, killed = (torch.load(tmp_path / f"stretto-tutorial/out-{machine}/model.pt") for machine in (0, 1))
    torch.testing.assert_close(killed, first, atol=0, rtol=0)


@pytest.mark.proof
@pytest.mark.network
def test_a_reader_with_one_machine_can_write_a_script(tmp_path: Path) -> None:
    transcript = follow(WITH_CALLS, tmp_path)
    _, _, allreduce, diloco, _ = map(float, re.findall(r"sent (\S+) MB", transcript))
    assert 0 < diloco < allreduce / 25
    assert float(re.findall(r"accuracy (\S+)%", transcript)[-1]) > 95
