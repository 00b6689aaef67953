"""Who uses a volume, as its sessions tell: refusals and `dfs volume delete` name them by it."""

import os
import re
from collections.abc import Sequence
from datetime import UTC, datetime

from dfs.client.locality import machine_name

_SINCE = "%Y-%m-%d %H:%M:%S UTC"
_PROCESS = re.compile(r" \(process \d+, since ([^)]*)\)$")
LISTED = 3  # of many sessions
MOST = 120  # characters of what it is; a session's name has at most 256 in all


def make_session_name(what: str, now: int) -> str:
    """A session's name: what has the volume open, where, as which process and since when.

    `what`: a command, or a mount and its place; `now`: wall clock, ns.
    """
    if len(what) > MOST:
        what = f"{what[: MOST // 2]}...{what[-MOST // 2 :]}"
    since = datetime.fromtimestamp(now / 1e9, UTC).strftime(_SINCE)
    return f"{what} on {machine_name()[:64]} (process {os.getpid()}, since {since})"


def session_start_time(name: str) -> int:
    """When a session was opened, in ns, as its name tells to the second; 0 if it does not."""
    match = _PROCESS.search(name)
    try:
        since = datetime.strptime(match[1] if match else "", _SINCE).replace(tzinfo=UTC)
    except ValueError:  # programs call themselves as they like
        return 0
    return int(since.timestamp()) * 10**9


def summarize_sessions(names: Sequence[str]) -> str:
    """Sessions in a line for people, the last first: `dfs put on a, mount /m on b and 2 more`."""
    kinds = list(dict.fromkeys(_PROCESS.sub("", name) for name in reversed(names)))
    more = len(kinds) - LISTED
    return ", ".join(kinds[:LISTED]) + (f" and {more} more" if more > 0 else "")
