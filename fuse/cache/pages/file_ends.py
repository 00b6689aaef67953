"""Tells appends from other writes with pyfuse3, whose WRITE has no flags.

A handle that was opened with O_APPEND also carries the pages of mappings, and fcntl(2) can clear
the flag. But the kernel begins an append at a size that the mount has given it.
"""

MAX_SIZES = 100  # sizes that the kernel may have for a file; beyond that it may have any
ANY = 1 << 63  # stands for an unknown size, until the next append reveals it


class FileEnds:
    """The sizes that the kernel may have for the files that are open for appending."""

    def __init__(self) -> None:
        self.files: dict[int, set[int]] = {}  # by inode

    def follow(self, ino: int) -> None:
        """Note that a file was opened for appending."""
        self.files.setdefault(ino, set()).add(ANY)

    def forget(self, ino: int) -> None:
        """Note that its last such handle was closed."""
        self.files.pop(ino, None)

    def may_end_at(self, ino: int, offset: int) -> bool:
        """Return whether the kernel may begin an append at this offset."""
        sizes = self.files.get(ino, ())
        return offset in sizes or ANY in sizes

    def reported(self, ino: int, size: int) -> None:
        """Note a size that is being sent to the kernel."""
        if (sizes := self.files.get(ino)) is not None:
            sizes.add(size)
            if len(sizes) > MAX_SIZES:
                self.files[ino] = {ANY, *sorted(sizes)[-MAX_SIZES // 2 :]}

    def appended(self, ino: int, end: int) -> None:
        """Note the reply to an append. The kernel keeps a larger size that it has got meanwhile."""
        if (sizes := self.files.get(ino)) is not None:
            self.files[ino] = {end, *(size for size in sizes if end < size < ANY)}

    def written(self, ino: int, end: int) -> None:
        """Note the reply to any other write."""
        if (sizes := self.files.get(ino)) is not None:
            self.files[ino] = {max(size, end) for size in sizes}
