"""The callbacks from the data path to a mount."""

from typing import Protocol


class DataListener(Protocol):
    """A cache above the file system, registered with `Files.add_listener`.

    The implementation is `dfs.fuse.cache.coherence.KernelCache`.
    """

    def append_moved(self, ino: int) -> None:
        """Appended data was committed at another offset than `append` returned."""

    def writes_discarded(self, ino: int) -> None:
        """Acknowledged writes to the file were dropped and will not be committed."""

    async def close_unlinked(self) -> bool:
        """On EDQUOT, close unlinked files that only the cache holds. Returns whether any were."""
