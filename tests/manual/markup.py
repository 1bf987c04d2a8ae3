"""Writes Markdown."""

import re
from collections.abc import Iterable, Sequence

from source import SourceError


def escape(text: str) -> str:
    """Protects what would be read as HTML or emphasis, and adjusts links, which comments give from the root of the checkout."""
    text = re.sub(r"(`[^`]*`)|[<*]", lambda found: found[1] or "\\" + found[0], text)
    return text.replace("](docs/reference/", "](../").replace("](docs/", "](../../")


def code(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def link(title: str) -> str:
    """Links to a heading of the same page."""
    return f"[{title}](#{title.lower().replace(' ', '-')})"


class Page:
    def __init__(self, title: str, origin: str, see_also: str) -> None:
        self.parts = [f"# {title}", f"<!-- Generated from {origin} by `tests/manual/run write`. Do not edit. -->", f"See also {see_also}."]

    def heading(self, level: int, title: str) -> None:
        self.parts.append(f"{'#' * level} {title}")

    def paragraph(self, text: str) -> None:
        if text.strip():
            self.parts.append(escape(text.strip()))

    def verbatim(self, text: str) -> None:
        self.parts.append("\n".join(["```text", *(line.rstrip() for line in text.strip().splitlines()), "```"]))

    def table(self, header: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
        """Adds a table, without its empty columns."""
        if not rows:
            raise SourceError(f"found nothing to list after: {self.parts[-1]}")
        columns = [index for index in range(len(header)) if any(row[index] for row in rows)]
        cells = [[escape(" ".join(row[index].split())).replace("|", r"\|") for index in columns] for row in [header, *rows]]
        lines = [f"| {' | '.join(row)} |" for row in cells]
        self.parts.append("\n".join([lines[0], "|---" * len(columns) + "|", *lines[1:]]))

    def text(self) -> str:
        return "\n\n".join(self.parts) + "\n"
