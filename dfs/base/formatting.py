"""Formatting of counts, sizes, times and file names for display."""

import re

# Control characters, text direction overrides, and bytes that are not valid UTF-8.
_UNSHOWABLE = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")


def count(number: int, noun: str) -> str:
    """`1 file`, `2 files`, `2 processes`, `2 copies`."""
    if number != 1 and noun.endswith("y") and noun[-2:-1] not in "aeou":
        return f"{number} {noun[:-1]}ies"
    ending = "es" if noun.endswith(("s", "sh")) else "s"
    return f"{number} {noun}{'' if number == 1 else ending}"


def human_size(size: float) -> str:
    """A byte count as people read it, such as `1.5 MiB`."""
    for unit in ("B", "KiB", "MiB", "GiB", "TiB"):
        if abs(size) < 1024 or unit == "TiB":
            break
        size /= 1024
    return f"{size:.0f} {unit}" if unit == "B" or size >= 100 else f"{size:.1f} {unit}"


def human_duration(seconds: float) -> str:
    """A rough duration, such as `45 s`, `12 min` or `3 days`."""
    for unit, length in (("days", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit}"
    return f"{seconds:.0f} s"


def local_time(ns: int) -> str:
    """Format nanoseconds since the epoch as local time, to the second.

    A time that occurs for the second time, because the clocks were put back, includes its zone.
    """
    from datetime import UTC, datetime  # takes a tenth of a command's start-up

    local = datetime.fromtimestamp(ns // 10**9, UTC).astimezone()
    repeated = local.replace(tzinfo=None).timestamp() != ns // 10**9
    return local.strftime(f"%Y-%m-%d %H:%M:%S{'%z' if repeated else ''}")


def printable(text: str) -> str:
    """Escape text so that a file name cannot control the terminal.

    Control characters and invalid UTF-8 become escapes such as `\\n` and `\\xe4`.
    """
    return _UNSHOWABLE.sub(_escape, text)


def _escape(match: re.Match[str]) -> str:
    code = ord(match[0])
    if 0xDC80 <= code <= 0xDCFF:  # a byte, as `os.fsdecode` hides it
        return f"\\x{code - 0xDC00:02x}"
    return match[0].encode("unicode_escape").decode()
