"""Reads the values of a sweep parameter as `--param` does. A test compares the two."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from decimal import Decimal

from ._errors import invalid
from ._messages import fill, warn, word
from ._text import lookalike
from .v1 import job_pb2

NUMBER = r"[-+]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][-+]?[0-9]+)?"
RANGE = re.compile(f"({NUMBER}):({NUMBER})(?::(?!log)([^,]*?))?(:log)?")
QUOTED = re.compile(r"""\s*("[^"]*"|'[^']*')\s*""")
MAX_JOBS = 10_000


def set_values(parameter: job_pb2.SweepParameter, values: Iterable[object], option: str) -> None:
    """Applies a collection of values, `A,B,C` or `START:END[:COUNT][:log]`."""
    if not isinstance(values, str):
        parameter.values.extend(word(value, option) for value in values)
    elif found := RANGE.fullmatch(":".join(part.strip() for part in values.split(":"))):
        fill(parameter, {"start": found[1], "end": found[2], "count": found[3], "logarithmic": bool(found[4])}, option)
        if "." in values:
            keep_points(parameter)
    else:
        parameter.values.extend(split(word(values, option).rstrip("\r\n"), option))
        if problem := doubt(list(parameter.values)):
            warn(f"{option}: {problem}")


def split(text: str, option: str) -> list[str]:
    """Splits at the commas outside brackets and quotes. Quotes around values are removed only if the list needs them to protect a comma."""
    values: list[str] = []
    value, depth, quote = "", 0, ""
    for at, c in enumerate(text):
        is_escaped = value.endswith("\\")
        if quote:
            quote = "" if c == quote and not is_escaped else quote
        elif is_escaped:
            value = value[:-1] if c == "," and not depth else value
        elif c == "," and not depth:
            values.append(value)
            value = ""
            continue
        elif c.isspace() and values and not value:
            continue
        elif c in "\"'" and (not value or not value[-1].isalnum() and c in text[at + 1 :]):
            quote = c
        else:
            depth = max(0, depth + (c in "[{(") - (c in "]})"))
        value += c
    if (depth or quote) and "," in value:
        raise invalid(option, f"a {'quote' if quote else 'bracket'} is not closed; close it, or pass the values as a list")
    values.append(value)
    if any("," in value and QUOTED.fullmatch(value) for value in values):
        return [value.strip()[1:-1] if QUOTED.fullmatch(value) else value for value in values]
    return values


def doubt(values: list[str]) -> str | None:
    """Says why these values are probably not the ones that were meant."""
    if found := next(filter(None, map(lookalike, values)), None):
        return f"a value has {found}"
    if len(values) == 1 and re.search("[,\n\uff0c]", values[0]):
        return "this is a single value; for several, pass a list"
    if not values[-1]:
        return "the last value is empty; remove the final comma unless you want a job for it"
    if any(map(QUOTED.fullmatch, values)):
        return "the quotes are part of the values; remove them unless the job needs them"
    return None


def keep_points(parameter: job_pb2.SweepParameter, *, needs_fraction: bool = False) -> None:
    """Turns a range into a list, if some of its values would otherwise look like integers."""
    start, end, count = parameter.start, parameter.end, parameter.count
    is_range = parameter.HasField("start") and parameter.HasField("end") and not parameter.values and not parameter.HasField("decimals")
    if not is_range or not math.isfinite(end - start) or not 2 <= count <= MAX_JOBS or parameter.logarithmic and min(start, end) <= 0:
        return
    parts = [index / (count - 1) for index in range(1, count - 1)]
    exact = [start, *(start * (end / start) ** part if parameter.logarithmic else start + (end - start) * part for part in parts), end]
    # As the schedulers round: to six decimals, or to as many digits as small or close values need.
    forms = [] if any(0 < abs(value) < 0.001 for value in exact) else [".6f"]
    for form in forms + [f".{digits}e" for digits in range(5, 17)]:
        rounded = [float(format(value, form)) for value in exact]
        if start == end or len(set(rounded)) == count:
            break
    are_whole = [value.is_integer() for value in rounded]
    if any(are_whole) and not (needs_fraction and all(are_whole)):
        texts = [f"{value:.1f}" if value.is_integer() else f"{Decimal(repr(value)):f}" for value in rounded]
        parameter.CopyFrom(job_pb2.SweepParameter(name=parameter.name, values=texts))
