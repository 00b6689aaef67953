"""The record of the files that have lost acknowledged changes, for the log and the unmount."""

import logging
import os
from collections.abc import Collection

from dfs.base.formatting import printable
from dfs.system.log_limiter import UNLIMITED

log = logging.getLogger(__name__)

NAMED = 3  # paths that a summary lists


class LossReport:
    """Logs each loss by path, and keeps a summary for the life of the client."""

    def __init__(self) -> None:
        self.count = 0
        self.first: list[str] = []  # the first `NAMED` descriptions

    def add(self, path: bytes, why: str, copy: bytes = b"", *, whole: bool = True) -> str:
        """Record a loss, and return its description. `copy` is where the file was saved."""
        text = printable(os.fsdecode(path))
        if copy:
            text += f" ({'saved' if whole else 'partly saved'} as {printable(os.fsdecode(copy))})"
        log.error("lost changes to %s: %s", text, why, extra=UNLIMITED)
        self.count += 1
        self.first = [*self.first, text][:NAMED]
        return text

    def summary(self) -> str:
        """Describe all losses so far; "" if there are none."""
        return summarize_losses(self.first, self.count) if self.count else ""


def summarize_losses(descriptions: Collection[str], count: int) -> str:
    """Return the message for `count` losses, which begin with these."""
    more = f" and {count - NAMED} more" if count > NAMED else ""
    return (
        f"acknowledged changes were lost in {', '.join([*descriptions][:NAMED])}{more}: check the"
        ' files that the log lists under "lost changes"'
    )
