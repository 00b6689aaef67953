"""Quota that is checked ahead, so that a file can grow by many small writes after one check.

A *credit* is the room that a check has found under all quotas of a file. It reserves nothing: each
write still reserves exactly its own bytes, and the reservation of any file uses up all credits.
Other files, other clients and `statfs` therefore see the same usage as without credits.

A credit ends when anything changes that its check has read. It never refuses a write.
"""

from typing import NamedTuple

from dfs.client.data.openfile import OpenFile
from dfs.client.session.session import Session
from dfs.volume.view import View


class _Credit(NamedTuple):
    start: int  # The committed file holds nothing from this offset on.
    limit: int  # for `QuotaCredits.spent`
    until: float  # on the monotonic clock
    view: View
    seq: int
    local_commits: int


class QuotaCredits:
    """The credits of one client's dirty files."""

    __slots__ = ("_credits", "_now", "_session", "spent")

    def __init__(self, session: Session) -> None:
        self.spent = 0  # all bytes that were ever reserved; `Quota` adds to it
        self._session = session
        self._now = session.cluster.clock.monotonic
        self._credits: dict[OpenFile, _Credit] = {}

    def grant(self, file: OpenFile, start: int, room: int, until: float) -> None:
        """Let a file grow by `room` bytes beyond the offset `start`, up to the time `until`."""
        view = self._session.view
        limit = self.spent + room
        self._credits[file] = _Credit(start, limit, until, view, view.seq, view.local_commits)

    def cover(self, file: OpenFile, start: int, end: int) -> bool:
        """Whether all bytes of a write are known to be growth, and to fit."""
        credit = self._credits.get(file)
        view = self._session.view
        return (
            credit is not None
            and credit.view is view
            and credit.seq == view.seq
            and credit.local_commits == view.local_commits
            and start >= credit.start
            and start >= file.buffer.end
            and self.spent + end - start <= credit.limit
            and self._now() < credit.until
        )

    def revoke(self, file: OpenFile) -> None:
        """End the credit of one file."""
        self._credits.pop(file, None)

    def revoke_all(self) -> None:
        """End all credits, because the usage may have changed."""
        self._credits.clear()
