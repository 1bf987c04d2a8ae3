"""Parses durations, times and sizes in the forms that the `trainyard` command accepts."""

from __future__ import annotations

import math
import numbers
import re
from datetime import datetime, timedelta, timezone
from fractions import Fraction
from typing import Union

from ._errors import invalid

Duration = Union[float, str, timedelta]
"""Seconds, a `timedelta`, or text such as `90m`, `PT1H30M` or `2-00:00:00`."""

UNLIMITED = timedelta(days=3650)
MAX_SECONDS = 315_576_000_000
NUMBER = r"[0-9]+(?:[.,][0-9]+)?"
SIXTY = "0*[0-5]?[0-9]"
FORMS = [
    rf"P(?=.)(?:(?P<w>{NUMBER})W)?(?:(?P<d>{NUMBER})D)?(?:T(?=.)(?:(?P<h>{NUMBER})H)?(?:(?P<m>{NUMBER})M)?(?:(?P<s>{NUMBER})S)?)?",
    rf"(?:(?P<d>[0-9]+)\.(?=(?:[01]?[0-9]|2[0-3]):))?(?P<h>[0-9]+):(?P<m>{SIXTY}):(?P<s>{SIXTY}(?:\.[0-9]+)?)",
    rf"(?P<d>[0-9]{{1,3}}|[0-9]+(?=.*:))-(?P<h>[0-9]+)(?::(?P<m>{SIXTY})(?::(?P<s>{SIXTY}))?)?",
    "(?=.)"
    + "".join(
        rf"(?:(?P<{unit}>{NUMBER}) *(?-i:{names})(?:,? +)?)?"
        for unit, names in [
            ("w", "weeks?|wks?|w"),
            ("d", "days?|d"),
            ("h", "hours?|hrs?|h"),
            ("m", "minutes?|mins?|m"),
            ("s", "seconds?|secs?|s"),
            ("ms", "milliseconds?|millis?|msecs?|ms"),
        ]
    ),
]
SLURM_FORMS = ["(?P<m>[0-9]+)(?::(?P<s>[0-9]+))?", "(?P<h>[0-9]+):(?P<m>[0-9]+):(?P<s>[0-9]+)"]
SECONDS = {"w": 604_800, "d": 86_400, "h": 3_600, "m": 60, "s": 1, "ms": 0.001}


def duration(value: object, key: str, *, slurm: bool = False) -> timedelta:
    """Converts a `Duration`. With `slurm`, the text `30` means minutes and `4:30` minutes and seconds, as for `sbatch --time`."""
    if isinstance(value, timedelta):
        return value
    seconds = None
    if isinstance(value, numbers.Real) and not isinstance(value, bool):
        seconds = float(value)
    elif isinstance(value, str):
        if slurm and value.strip().lower() in ("unlimited", "infinite"):
            return UNLIMITED
        for form in SLURM_FORMS + FORMS if slurm else FORMS:
            if found := re.fullmatch(form, value.strip(), re.IGNORECASE):
                seconds = sum(float(count.replace(",", ".")) * SECONDS[unit] for unit, count in found.groupdict("0").items())
                break
    if seconds is None or not 0 <= seconds <= MAX_SECONDS:
        raise invalid(
            key, f"{value!r:.40} is not a duration; write it with units (90s, 1h30m, 7d), as [d-]hh:mm:ss, or in ISO 8601 (PT1H30M)"
        )
    return timedelta(seconds=seconds)


def moment(value: object, key: str, *, local: bool = False) -> datetime:
    """Converts a `datetime` or ISO 8601 text. Without an offset, a `datetime` is local, and text is in UTC unless `local`."""
    if isinstance(value, datetime):
        return value.astimezone(timezone.utc)
    try:
        parsed = datetime.fromisoformat(str(value).strip().replace("Z", "+00:00"))
    except ValueError:
        raise invalid(key, f"{value!r:.40} is not a time; write a date and time such as 2031-05-17T08:30:00Z") from None
    if local and parsed.timestamp() != parsed.replace(fold=1).timestamp():
        raise invalid(key, f"{parsed} occurs twice or never in your time zone, because the clocks change; add an offset such as +02:00")
    return parsed.astimezone(timezone.utc) if parsed.tzinfo or local else parsed.replace(tzinfo=timezone.utc)


def filter_in_utc(text: str) -> str:
    """Converts the local times in a filter of jobs, because the schedulers do not know the user's time zone."""

    def convert(found: re.Match[str]) -> str:
        value = (found[2] or "").strip("\"'")
        is_local = re.fullmatch(r"\d{4}-\d\d-\d\d([T ][\d:.]+)?", value)
        return f'{found[1]}"{moment(value, "filter", local=True).isoformat()}"' if is_local else found[0]

    quoted = r""""(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'"""
    return re.sub(rf"\b(creation_time\s*[=!<>]+\s*)({quoted}|\S+)|{quoted}", convert, text)


def begin_time(value: object, key: str) -> datetime:
    """Converts a local time such as `22:00` or `2031-05-17T22:00`, or a delay such as `2h` or `now+2h`."""
    if isinstance(value, str) and (clock := re.fullmatch("([01]?[0-9]|2[0-3]):([0-5][0-9])(?::([0-5][0-9]))?", value)):
        now = datetime.now()
        today = now.replace(hour=int(clock[1]), minute=int(clock[2]), second=int(clock[3] or 0), microsecond=0)
        value = today + timedelta(days=1) if today < now else today
    if isinstance(value, str) and re.fullmatch(".*[a-yA-Y]", value):
        value = 0 if value == "now" else duration(value.removeprefix("now+"), key)
    if not isinstance(value, (timedelta, numbers.Real)):
        return moment(value, key, local=True)
    try:
        return (datetime.now(timezone.utc) + duration(value, key)).replace(microsecond=0)
    except OverflowError:
        raise invalid(key, "the delay is too long; write one such as 2h") from None


def gigabytes(value: object, key: str) -> int:
    """Converts a size such as `16G` or `512m`, rounded up. A number without a unit means gigabytes."""
    found = re.fullmatch(r"([0-9]+(?:\.[0-9]+)?) *(?:([kmgt])i?b?|(b))?", str(value).strip().lower())
    if not found:
        raise invalid(key, "write a number of gigabytes or a number with a unit, such as 40, 16G or 512m")
    return math.ceil(Fraction(found[1]) * Fraction(1024) ** ("bkmgt".index(found[2] or found[3] or "g") - 3))
