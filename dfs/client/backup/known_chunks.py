"""The set of chunks that the destination of a transfer already has.

A stream has each chunk once, also after a resumption, and an increment leaves out the chunks of its
base. To find those of copied files, the sender searches 8 MiB of the base's metadata, plus as much
as the size of the increment's own chunks.
"""

import logging
from collections.abc import Iterable

from dfs.errors import DiskFull, StoreFailed
from dfs.system.scratch import Scratch, ScratchSet

log = logging.getLogger(__name__)


class KnownChunks:
    """Any number of chunk IDs, in bounded memory.

    The extents of an aged file refer to each chunk from places all over the file, so a cache of
    recent IDs would not do. If the temporary file fails, the set starts again empty: sending a
    chunk twice is better than having no backup.
    """

    def __init__(self) -> None:
        self._scratch = Scratch()
        self._ids = ScratchSet[bytes](self._scratch)

    def __contains__(self, chunk_id: bytes) -> bool:
        try:
            return chunk_id in self._ids
        except (DiskFull, StoreFailed) as e:
            self._start_again(e)
            return False

    def update(self, ids: Iterable[bytes]) -> None:
        """Add chunks."""
        try:
            self._ids.update(ids)
        except (DiskFull, StoreFailed) as e:
            self._start_again(e)

    def close(self) -> None:
        """Free the temporary file."""
        self._scratch.close()

    def _start_again(self, error: DiskFull | StoreFailed) -> None:
        log.warning("some chunks may be transferred more than once: %s", error)
        self.close()
        self._scratch = Scratch()
        self._ids = ScratchSet[bytes](self._scratch)
