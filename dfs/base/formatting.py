"""Numbers and names as people read them."""

import re

# what moves the cursor or turns text around, and bytes that are no UTF-8
_UNSHOWABLE = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")


def count(number: int, noun: str) -> str:
    """`1 file`, `2 files`, `2 processes`."""
    ending = "es" if noun.endswith(("s", "sh")) else "s"
    return f"{number} {noun}{'' if number == 1 else ending}"


def human_size(size: float) -> str:
    """A byte count as people read it, such as `1.5 MiB`."""
    for unit in ("B", "KiB", "MiB", "GiB", "TiB"):
        if abs(size) < 1024 or unit == "TiB":
            break
        size /= 1024
    return f"{size:.0f} {unit}" if unit == "B" or size >= 100 else f"{size:.1f} {unit}"


def local_time(ns: int) -> str:
    """Nanoseconds since the epoch in local time, to the second.

    With the zone where clocks were put back and showed the same time an hour before.
    """
    from datetime import UTC, datetime  # takes a tenth of a command's start-up

    here = datetime.fromtimestamp(ns // 10**9, UTC).astimezone()
    again = here.replace(tzinfo=None).timestamp() != ns // 10**9
    return here.strftime(f"%Y-%m-%d %H:%M:%S{'%z' if again else ''}")


def printable(text: str) -> str:
    """Text that can be shown, so that a file's name cannot play with a terminal.

    Control characters, and bytes that are no UTF-8, become escapes such as `\\n` and `\\xe4`.
    """
    return _UNSHOWABLE.sub(_escape, text)


def _escape(match: re.Match[str]) -> str:
    code = ord(match[0])
    if 0xDC80 <= code <= 0xDCFF:  # a byte, as `os.fsdecode` hides it
        return f"\\x{code - 0xDC00:02x}"
    return match[0].encode("unicode_escape").decode()
