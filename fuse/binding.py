"""The types that handlers take and give: pyfuse3's, or the same ones where that is not installed.

Only the transport of `dfs.fuse.pyfuse.transport` needs pyfuse3 itself.  The type checker sees both sets, and
is told that the second ones are meant to have the names of the first.
"""

import os

__all__ = ["EntryAttributes", "FUSEError", "FileInfo", "Operations", "StatvfsData"]

try:
    from pyfuse3 import EntryAttributes, FileInfo, FUSEError, Operations, StatvfsData
except ImportError:

    class EntryAttributes:  # type: ignore[no-redef]
        """An inode that is absent; those that are there have `dfs.fuse.kernel.replies`'."""

        st_ino = 0

    class StatvfsData:  # type: ignore[no-redef]
        """What statvfs(3) tells, by its names."""

        f_bsize = f_frsize = f_blocks = f_bfree = f_bavail = 0
        f_files = f_ffree = f_favail = f_namemax = 0

    class FileInfo:  # type: ignore[no-redef]
        """An open file: its handle, and how the kernel may use its cache."""

        __slots__ = ("direct_io", "fh", "keep_cache", "nonseekable")

        def __init__(
            self,
            fh: int = 0,
            direct_io: bool = False,
            keep_cache: bool = True,
            nonseekable: bool = False,
        ) -> None:
            """As pyfuse3 has it."""
            self.fh = fh
            self.direct_io = direct_io
            self.keep_cache = keep_cache
            self.nonseekable = nonseekable

    class FUSEError(Exception):  # type: ignore[no-redef]
        """What a handler answers instead; `errno` says why."""

        def __init__(self, errno: int) -> None:
            """With that errno."""
            super().__init__(errno)
            self.errno = errno

        def __str__(self) -> str:
            """The system's words for it."""
            return os.strerror(self.errno)

    class Operations:  # type: ignore[no-redef]
        """The class that handlers belong to."""
