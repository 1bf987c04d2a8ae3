"""Checks the manual's links, its table of contents and its word budgets. `run` starts it in the root of the checkout."""

import functools
import re
import sys
from collections.abc import Iterator
from pathlib import Path

DOCS = Path("docs")
SUMMARY = DOCS / "SUMMARY.md"
GENERATED = DOCS / "reference/generated"
# The parts of the table of contents that a new user and a new administrator read.
CORE_PARTS = ["Start", "Daily use", "Run a site"]
CORE_WORDS = 12_000
HAND_WRITTEN_WORDS = 80_000


@functools.cache
def prose(page: Path) -> str:
    return re.sub(r"(?ms)^ *```.*?^ *```", "", page.read_text("utf-8"))


def links(text: str) -> list[str]:
    return [target for target in re.findall(r"`[^`\n]*`|\]\(([^)]+)\)", text) if target and "://" not in target]


@functools.cache
def anchors(page: Path) -> set[str]:
    """Returns the anchors of a page's headings, as GitHub and mdBook make them."""
    return {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in re.findall(r"(?m)^#+ (.*)", prose(page))}


def broken_links(page: Path) -> Iterator[str]:
    for target in links(prose(page)):
        file, _, anchor = target.partition("#")
        path = page.parent / file if file else page
        if not path.exists() or (anchor and not (path.is_file() and anchor in anchors(path))):
            yield f"{page}: broken link {target}"


def over_budget(name: str, pages: list[Path], budget: int) -> Iterator[str]:
    words = sum(len(page.read_bytes().split()) for page in pages if page.exists())
    print(f"{name}: {len(pages)} pages, {words:,} of {budget:,} words")
    if words > budget:
        yield f"{name}: remove {words - budget:,} words; a detail for maintainers belongs in a comment at its code"


def mistakes() -> Iterator[str]:
    pages = sorted(DOCS.rglob("*.md"))
    for page in [*Path().glob("*.md"), *Path(".github").glob("*.md"), *Path("clients").glob("*/README.md"), *pages]:
        yield from broken_links(page)
    listed = {SUMMARY, *(DOCS / target for target in links(prose(SUMMARY)))}
    yield from (f"{page}: not listed in {SUMMARY}" for page in pages if page not in listed)
    parts = {part.partition("\n")[0]: links(part) for part in prose(SUMMARY).split("\n# ")}
    yield from (f"{SUMMARY}: the part {title} is missing" for title in CORE_PARTS if not parts.get(title))
    yield from over_budget("core path", [DOCS / target for title in CORE_PARTS for target in parts.get(title, [])], CORE_WORDS)
    yield from over_budget("hand-written manual", [page for page in pages if page.parent != GENERATED], HAND_WRITTEN_WORDS)


if __name__ == "__main__":
    sys.exit("\n".join(mistakes()) or None)
