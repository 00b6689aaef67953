"""The mapping from open handles to inodes, which requests that carry only a handle need."""


class OpenInodes:
    """The inode of each open file or directory handle."""

    __slots__ = ("_inodes",)

    def __init__(self) -> None:
        self._inodes: dict[int, int] = {}

    def __len__(self) -> int:
        return len(self._inodes)

    def opened(self, handle: int, ino: int, _flags: int = 0) -> int:
        """Register a new handle with the flags of its open(2), and return the handle."""
        self._inodes[handle] = ino
        return handle

    def inode(self, handle: int) -> int:
        """The inode of an open handle, 0 if unknown."""
        return self._inodes.get(handle, 0)

    def all(self) -> set[int]:
        """Inodes that are open."""
        return set(self._inodes.values())

    def released(self, handle: int) -> None:
        """Unregister a handle that the kernel has released."""
        self._inodes.pop(handle, None)
