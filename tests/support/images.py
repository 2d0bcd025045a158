"""Programs for the images of test hosts, which reach no package index."""

from __future__ import annotations

import sys
import sysconfig
from pathlib import Path

PYTHON = f'exec {sys.executable} "$@"'
UV = f"""
for place; do :; done
[ "$place" != --help ] || echo --torch-backend
[ "$1" = venv ] || exit 0
{sys.executable} -m venv --without-pip "$place" && cd "$place"/lib/*/site-packages || exit
echo 'import site; site.addsitedir("{sysconfig.get_path("purelib")}")' >tests.pth
printf '#!/bin/sh\\nexec %s -P -m stretto "$@"' "$place/bin/python" >"$place/bin/stretto"
chmod +x "$place/bin/stretto"
"""
"""Stands in for uv: it makes a real environment, which borrows the packages of the tests."""


def write_program(path: Path, script: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)
