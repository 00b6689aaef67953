"""The bound on *dead space*: the parts of chunks to which no file refers any more.

A chunk is freed only when its last extent is gone, so one live page can keep megabytes. Cleaning
copies the live parts of the emptiest chunks (`dfs.client.data.rewriting.cleaning`). It begins
before the dead bytes reach the live ones, and ends at half of them. The chunks that it copies are
thus less than two thirds live, so that freeing a byte never costs more than two.
"""

from typing import NamedTuple

ALLOWANCE = 24 << 20  # dead bytes that are never worth cleaning
BEGIN_AT, END_AT = 0.75, 0.5  # dead bytes for each live one
ID_PREFIX = 16  # bytes of a chunk's ID that identify it here
MAX_WASTEFUL = 50_000  # chunks in one pass


class DataSpace(NamedTuple):
    """The file data of one tree, in bytes before compression and replication."""

    in_chunks: int = 0  # the whole length of each chunk to which it refers
    dead: int = 0  # of those
    inline: int = 0

    @property
    def live(self) -> int:
        """The bytes to which files refer."""
        return self.in_chunks - self.dead + self.inline

    @property
    def margin(self) -> int:
        """The bytes that can be discarded before cleaning is due; negative if it is due."""
        return int((BEGIN_AT * self.live + ALLOWANCE - self.dead) / (1 + BEGIN_AT))

    @property
    def excess(self) -> int:
        """The dead bytes that should be freed now."""
        return self.dead - int(END_AT * self.live) if self.margin < 0 else 0
