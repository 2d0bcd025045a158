"""The site's first page is the README, and files that docs lead to are part of it: no text is written twice."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from mkdocs.structure.files import File, Files

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
_SEARCH_BOOSTS = {"how-to": 8, "tutorial.md": 8, "reference": 0.5}
LINK = re.compile(r"\]\(((?!https?:|#)[^)#\s]+)")


def on_files(files: Files, config: Any) -> Files:
    """Add the README as ``index.md``, and what lies outside of the docs."""
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    files.append(File.generated(config, "index.md", content=_inward(readme, ROOT)))
    pages = {
        DOCS / file.src_uri: (DOCS / file.src_uri).read_text(encoding="utf-8")
        for file in files.documentation_pages()
        if (DOCS / file.src_uri).exists()
    }
    pages[ROOT / "README.md"] = readme
    for path in {ROOT / "LICENSE", *(path for page, text in pages.items() for path in _outside(text, page.parent))}:
        files.append(File.generated(config, _address(path), abs_src_path=str(path)))
    return files


def on_page_markdown(markdown: str, page: Any, **_: Any) -> str:
    """Lead to these, and let the search show pages that answer questions before those with figures and sources."""
    folder = page.file.src_uri.partition("/")[0]
    page.meta.setdefault("search", {"boost": _SEARCH_BOOSTS.get(folder, 1)} | {"exclude": folder == "source"})
    return markdown if page.file.src_uri == "index.md" else _inward(markdown, Path(page.file.abs_src_path).parent)


def _address(path: Path) -> str:
    """Raw results of benchmarks are served as plain text: they are no pages of the manual."""
    inside = path.relative_to(ROOT)
    return f"source/{inside}" + (".txt" if inside.parts[0] == "benchmarks" and path.suffix == ".md" else "")


def _outside(text: str, folder: Path) -> set[Path]:
    found = {(folder / link).resolve() for link in LINK.findall(text)}
    return {path for path in found if path.is_file() and not path.is_relative_to(DOCS)}


def _inward(text: str, folder: Path) -> str:
    def lead(match: re.Match[str]) -> str:
        path = (folder / match[1]).resolve()
        if not path.exists():
            return match[0]
        if path == ROOT / "README.md":
            return "](/index.md"
        return f"](/{path.relative_to(DOCS)}" if path.is_relative_to(DOCS) else f"](/{_address(path)}"

    return LINK.sub(lead, text)
