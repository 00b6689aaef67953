"""Session names, which identify a volume's users in errors and in `dfs volume delete`."""

import os
import re
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import NamedTuple

from dfs.client.cluster.locality import machine_name
from dfs.volume.grants.evictions import PROCESS_SUFFIX
from dfs.volume.grants.host_fences import session_host

# Containers can agree in host name and process ID, so only the time tells their clients apart.
_SINCE = "%Y-%m-%d %H:%M:%S.%f UTC"
_FRACTION = re.compile(r"\.\d+")  # COMPAT(0.3): its names have whole seconds
_WHOLE = re.compile(r"(.*) on (.*) \(process (\d+), since [^)]*\)", re.DOTALL)
LISTED = 3  # sessions named in a summary
MAX_DESCRIPTION = 120  # characters
MAX_NAME = 192  # characters; the leader cuts a longer name to make room for that of its user


class SessionNameParts(NamedTuple):
    """What `make_session_name` has joined. Any other name is all `program`."""

    program: str
    host: str | None = None
    pid: int | None = None
    since_ns: int | None = None


def make_session_name(what: str, now: int, pid: int = 0) -> str:
    """Name a session after a command or mount, its host, its process and the time `now` (ns)."""
    since = datetime.fromtimestamp(now / 1e9, UTC).strftime(_SINCE)
    where = f" on {session_host(machine_name())} (process {pid or os.getpid()}, since {since})"
    half = min(MAX_DESCRIPTION, MAX_NAME - len(where) - len("...")) // 2
    if len(what) > 2 * half:
        what = f"{what[:half]}...{what[-half:]}"
    return what + where


def session_start_time(name: str) -> int:
    """The start time in a session's name, in ns and accurate to a second; 0 if it has none."""
    match = PROCESS_SUFFIX.search(name)
    try:
        seconds = _FRACTION.sub("", match[1] if match else "")
        since = datetime.strptime(seconds, "%Y-%m-%d %H:%M:%S UTC").replace(tzinfo=UTC)
    except ValueError:  # A program may choose any name.
        return 0
    return int(since.timestamp()) * 10**9


def parse_session_name(name: str) -> SessionNameParts:
    """Split a session's name."""
    match = _WHOLE.fullmatch(name)
    since = session_start_time(name)
    if match is None or not since:
        return SessionNameParts(name)
    return SessionNameParts(match[1], match[2], int(match[3]), since)


def summarize_sessions(names: Sequence[str]) -> str:
    """Summarize names in one line, last first: `dfs put on a, mount /m on b and 2 more`."""
    kinds = list(dict.fromkeys(PROCESS_SUFFIX.sub("", name) for name in reversed(names)))
    more = len(kinds) - LISTED
    return ", ".join(kinds[:LISTED]) + (f" and {more} more" if more > 0 else "")
