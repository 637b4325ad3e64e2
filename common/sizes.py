"""Parses and formats sizes, such as 5G."""

import math
import re
from fractions import Fraction

_UNITS_BYTES = {"k": 1 << 10, "m": 1 << 20, "g": 1 << 30, "t": 1 << 40}
_SIZE = re.compile(r"(\d{1,15})\s*(?:b|bytes?)?|(\d{1,15}(?:\.\d{1,9})?)\s*([kmgt])(?:i?b|i)?")


def parse_size(text: str) -> int:
    """Parse a size in bytes, such as "4096", "1.5G" or "500 MB". Raises ValueError.

    All units are binary, as in Dovecot. A fraction of a byte is rounded up.
    """
    match = _SIZE.fullmatch(text.strip().lower())
    if match is None:
        raise ValueError(f"expected a size such as 500M or 1.5G{explain_number(text)}")
    return int(match[1]) if match[1] else math.ceil(Fraction(match[2]) * _UNITS_BYTES[match[3]])


def explain_number(text: str) -> str:
    """Return a clause that says why the number in a rejected quantity is invalid, or ""."""
    if re.search(r"\d[,'\s]\d{3}(?!\d)|\d\.\d{3}\.\d", text):
        return ", without a comma or another separator between the thousands"
    if re.search(r"\d,\d", text):
        return ", with a decimal point instead of a comma"
    if text.lstrip().startswith("-"):
        return ", without a minus sign"
    return ""


def find_ambiguity(text: str) -> str:
    """Return a warning for a valid size whose point may separate thousands, or ""."""
    if not re.match(r"\s*[1-9]\d{0,2}\.\d{3}(?!\d)", text):
        return ""
    return (
        f"the point in {text} is a decimal point, so this is {format_size(parse_size(text))}; "
        f"if it separates thousands, write {text.replace('.', '')}"
    )


def format_size(count: int) -> str:
    """Format a number of bytes with a binary unit, for example "4.1 GiB"."""
    number = float(count)
    for unit in ("B", "KiB", "MiB", "GiB"):
        if number < 1024:
            return f"{number:.0f} {unit}" if unit == "B" else f"{number:.1f} {unit}"
        number /= 1024
    return f"{number:.1f} TiB"
