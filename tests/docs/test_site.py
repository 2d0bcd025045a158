"""The documentation as a site: every link leads somewhere."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("mkdocs", reason="pip install mkdocs-material")
ROOT = Path(__file__).parents[2]


@pytest.mark.slow
def test_the_site_is_built_without_a_broken_link(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", str(tmp_path)]
    built = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert built.returncode == 0, built.stderr
    first = (tmp_path / "index.html").read_text()
    assert "Fault-tolerant data-parallel training" in first
    assert 'id="agentprepare"' in (tmp_path / "reference" / "training" / "index.html").read_text()
