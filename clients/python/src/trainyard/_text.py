"""Decodes the files that users save, and finds characters that only look like a space, a quote or a hyphen.

The rules are those of the command's `text::file` and `text::lookalikes`, and a test compares the two. Only the command reads UTF-16.
"""

from __future__ import annotations

import re
from pathlib import Path

from ._errors import invalid

MAX_BYTES = 1 << 20
INVISIBLE = "\xad\u200b\u200e\u200f\u202a-\u202e\u2060\ufeff"
DASH = "[\u2010-\u2015\u2212]"
LOOKALIKES = [
    ("[\xa0\u2007\u202f]", "a no-break space (U+{:04X}); replace it with a normal space"),
    ("[\u2000-\u200a\u205f\u3000]", "a Unicode space (U+{:04X}); replace it with a normal space"),
    (f"[{INVISIBLE}]", "an invisible character (U+{:04X}); delete it"),
    ("(^|[-:={,[])[ \t]*[\u2018-\u201f]", "a typographic quote (U+{:04X}); replace it with a straight quote"),
    (
        rf"""^\s*{DASH}|e{DASH}(?=[0-9])|[- \t=:,"'[]{DASH}(?=[-a-zA-Z0-9]|{DASH})""",
        "a typographic dash (U+{:04X}); replace it with - or --",
    ),
    ("^```", "a Markdown code fence; delete the line"),
]


def lookalike(line: str) -> str | None:
    """Describes such a character in a line or a value, outside of a comment."""
    text = re.split(r"(?:^|[ \t])#", line)[0]
    for pattern, message in LOOKALIKES:
        if found := re.search(pattern, text):
            return message.format(ord(found[0][-1]))
    return None


def lookalikes(text: str) -> list[str]:
    """Describes the first few lines that have such a character."""
    return [f"line {number} has {found}" for number, line in enumerate(text.split("\n"), 1) if (found := lookalike(line))][:3]


def trim(token: str) -> str:
    """Removes the white space and the invisible characters around a token."""
    return re.sub(rf"^[\s{INVISIBLE}]+|[\s{INVISIBLE}]+\Z", "", token)


def with_line_feeds(text: str) -> str:
    """Replaces the line endings CRLF and CR with LF."""
    return text.replace("\r\n", "\n").replace("\r", "\n")


def decode(data: bytes) -> str:
    """Decodes UTF-8, with or without a byte-order mark. Raises ValueError."""
    if b"\0" in data:
        line = data.count(b"\n", 0, data.index(b"\0")) + 1
        raise ValueError(f"line {line} has a NUL byte, as in UTF-16; save the file as UTF-8")
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is not UTF-8; save it as UTF-8") from None


def pattern_lines(file: Path) -> list[str]:
    """Reads an ignore file, in which only a comment may be in another encoding."""
    try:
        text = file.read_bytes().decode("utf-8", "replace")
    except OSError as error:
        raise invalid("context", f"cannot read {file}: {error.strerror}") from None
    # Among other line endings, a single CR is part of a name, as in the icon files of macOS.
    lines = text.replace("\r\n" if "\n" in text else "\r", "\n").replace("\ufeff", "").split("\n")
    for number, line in enumerate(lines, 1):
        if "\0" in line or "\ufffd" in line and not line.startswith("#"):
            raise invalid("context", f"{file}:{number}: the pattern is not UTF-8, so its files cannot be left out; save the file as UTF-8")
    return lines


def read_file(path: Path, *, exact: bool = False) -> str:
    """Reads a small text file. Lines end with LF, unless `exact`. Raises OSError or ValueError."""
    with path.expanduser().open("rb") as file:
        data = file.read(MAX_BYTES + 1)
    if len(data) > MAX_BYTES:
        raise ValueError(f"cannot read {path}: it is larger than 1 MiB")
    try:
        return decode(data) if exact else with_line_feeds(decode(data))
    except ValueError as error:
        raise ValueError(f"cannot read {path}: {error}") from None


def read_text(path: Path, key: str, *, exact: bool = False) -> str:
    """As `read_file`, for a file that the argument `key` names. Raises InvalidArgumentError."""
    try:
        return read_file(path, exact=exact)
    except OSError as error:
        raise invalid(key, f"cannot read {path}: {error.strerror}") from None
    except ValueError as error:
        raise invalid(key, str(error)) from None
