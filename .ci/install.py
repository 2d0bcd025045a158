"""Install what the arguments name into a virtual environment: ``install.py VENV -e '.[dev]'``.

uv needs seconds where pip needs minutes. It gets the settings of pip, which it does not read itself. If it cannot be
installed, or fails, pip does it.
"""

from __future__ import annotations

import ast
import os
import subprocess
import sys
from pathlib import Path

CONSTRAINTS = ("-c", "constraints.txt")
SETTINGS = (
    ("index-url", "UV_INDEX_URL", " "),
    ("extra-index-url", "UV_EXTRA_INDEX_URL", " "),
    ("find-links", "UV_FIND_LINKS", ","),
    ("trusted-host", "UV_INSECURE_HOST", " "),
    ("cert", "SSL_CERT_FILE", " "),
    ("proxy", "HTTP_PROXY", " "),
    ("proxy", "HTTPS_PROXY", " "),
)
"""Settings of pip, and uv's environment variables for them with their separators."""


def find_pip(python: Path) -> list[str]:
    """Return the command of a pip that installs into the environment of ``python``, which may have none of its own."""
    for other in filter(os.path.exists, (sys.executable, f"{sys.base_prefix}/bin/python3")):
        if subprocess.run([other, "-m", "pip", "--version"], capture_output=True, check=False).returncode == 0:
            return [other, "-m", "pip", "--python", str(python)]
    return [str(python), "-m", "pip"]


def read_settings(pip: list[str]) -> dict[str, str]:
    """Settings from pip's environment variables replace those from its files."""
    listed = subprocess.run([*pip, "config", "list"], capture_output=True, text=True, check=False)
    entries = [line.partition("=") for line in listed.stdout.splitlines()]
    return {
        key.removeprefix(section): ast.literal_eval(value)
        for section in ("global.", "install.", ":env:.")
        for key, _, value in entries
        if key.startswith(section)
    }


def uv_environ(settings: dict[str, str]) -> dict[str, str]:
    environ = {"UV_INDEX_STRATEGY": "unsafe-best-match"}  # the newest version of all indexes, as pip does
    for name, variable, separator in SETTINGS:
        if name in settings:
            environ[variable] = separator.join(settings[name].split())
    return environ | os.environ


def main(venv: str, *what: str) -> int:
    python, uv = Path(venv, "bin", "python"), Path(venv, "bin", "uv")
    pip = find_pip(python)
    install = [*pip, "install", "-qq", "--no-input", *CONSTRAINTS]
    if not uv.exists():
        subprocess.run([*install, "uv"], stderr=subprocess.DEVNULL, check=False)
    if uv.exists():
        command = [str(uv), "pip", "install", "-q", "--python", str(python), *CONSTRAINTS, *what]
        settings = read_settings(pip)
        if settings.get("no-index", "").lower() in ("1", "y", "yes", "t", "true", "on"):
            command.append("--no-index")
        if subprocess.run(command, env=uv_environ(settings), check=False).returncode == 0:
            return 0
    if os.environ.get("UV_TORCH_BACKEND") == "cpu":
        install += ["--extra-index-url", "https://download.pytorch.org/whl/cpu"]
    print("uv cannot be installed, or has failed: pip, which takes longer, is used", flush=True)
    return subprocess.run([*install, *what], check=False).returncode


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
