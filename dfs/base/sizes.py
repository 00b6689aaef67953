"""The parsers of sizes and counts that users type: `4096`, `500M`, `10GiB`, `none`."""

import re

from dfs.errors import InvalidArgument

UNITS = "KMGTPE"
MAX_LIMIT = (1 << 63) - 1
MAX_DIGITS = 100
_SIZE = re.compile(rf"(\d{{1,{MAX_DIGITS}}})(\.\d+)?\s*(?:([{UNITS}])i?)?B?", re.IGNORECASE)


def is_number(text: str) -> bool:
    """Whether the text is a whole number that `int` converts, which refuses very long ones."""
    return text.isdecimal() and len(text) <= MAX_DIGITS


def parse_bytes(text: str) -> int:
    """Parse a size with binary units into bytes; `none` is 0.  Raises `InvalidArgument`."""
    if text.lower() == "none":
        return 0
    match = _SIZE.fullmatch(text.strip())
    if match is None:
        raise InvalidArgument(
            f"{text!r} is not a size: write a size such as 500M or 10GiB, or none"
        )
    unit = 1024 ** (1 + UNITS.index(match[3].upper())) if match[3] else 1
    return _limit(text, int(match[1]) * unit + int(float(match[2] or 0) * unit))


def parse_number(text: str) -> int:
    """Parse a positive count; `none` is 0.  Raises `InvalidArgument`."""
    if text.lower() == "none":
        return 0
    if not is_number(text):
        raise InvalidArgument(f"{text!r} is not a number: write a whole number, or none")
    return _limit(text, int(text))


def _limit(text: str, number: int) -> int:
    if not 0 < number <= MAX_LIMIT:
        raise InvalidArgument(
            f"{text!r} is not a valid limit: write a value from 1 to 2^63-1, or none"
        )
    return number
