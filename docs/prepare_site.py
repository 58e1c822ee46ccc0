"""Collect the sources of the website in build/, for `make site`.

The manual links to design notes and examples outside of docs/. So the site has every file that can
be reached from the README, at its path in the repository.
"""  # noqa: INP001

from __future__ import annotations

import json
import os
import re
import shutil
import sys
from pathlib import Path

ROOT = Path(__file__).parents[1]
INDEX = "docs/README.md"

LINK = re.compile(r"\]\(([^)#:\s]+)[)#]")
ENTRY = re.compile(r"^(?:(##+) (.+)|- \[(.+?)\]\((.+?)\))", re.MULTILINE)

Navigation = list[dict[str, "str | Navigation"]]


def linked_files(root: Path) -> list[Path]:
    """Return the README and all files that links lead to. Exit if one is missing."""
    files = [Path("README.md")]
    for page in files:  # grows meanwhile
        if page.suffix != ".md":
            continue
        for link in LINK.findall((root / page).read_text(encoding="utf-8")):
            target = Path(os.path.normpath(page.parent / link))
            if ".." in target.parts or not (root / target).is_file():
                sys.exit(f"{page} links to {link}, which is not a file of the repository")
            if target not in files:
                files.append(target)
    return files


def navigation(index: str) -> Navigation:
    """Return the site's navigation: the headings of the index, with the pages below them."""
    levels: list[Navigation] = [[{"Home": "README.md"}, {"Contents": INDEX}]]
    for marks, heading, title, link in ENTRY.findall(index):
        if heading:
            levels[len(marks) - 1 :] = [[]]
            levels[-2].append({heading: levels[-1]})
        else:
            levels[-1].append({title: os.path.normpath(f"docs/{link}")})
    return levels[0]


def main() -> None:
    """Write build/site-source and build/mkdocs.yml."""
    source = ROOT / "build" / "site-source"
    shutil.rmtree(source, ignore_errors=True)
    for name in linked_files(ROOT):
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(ROOT / name, source / name)
    settings = (ROOT / "docs" / "site.yml").read_text(encoding="utf-8")
    pages = json.dumps(navigation((ROOT / INDEX).read_text(encoding="utf-8")))
    (source.parent / "mkdocs.yml").write_text(f"{settings}\nnav: {pages}\n", encoding="utf-8")


if __name__ == "__main__":
    main()
