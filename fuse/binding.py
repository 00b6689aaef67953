"""The types that handlers take and return: those of pyfuse3, or substitutes if it is missing.

Only `dfs.fuse.pyfuse` needs pyfuse3 itself. The type checker sees both sets of definitions.
"""

import os

__all__ = ["EntryAttributes", "FUSEError", "FileInfo", "Operations", "StatvfsData"]

try:
    from pyfuse3 import EntryAttributes, FileInfo, FUSEError, Operations, StatvfsData
except ImportError:

    class EntryAttributes:  # type: ignore[no-redef]
        """The reply for an absent name; existing inodes use `kernel.replies.ReplyAttributes`."""

        st_ino = 0

    class StatvfsData:  # type: ignore[no-redef]
        """The result of statvfs(3)."""

        f_bsize = f_frsize = f_blocks = f_bfree = f_bavail = 0
        f_files = f_ffree = f_favail = f_namemax = 0

    class FileInfo:  # type: ignore[no-redef]
        """The reply to an open: the handle, and how the kernel may use its page cache."""

        __slots__ = ("direct_io", "fh", "keep_cache", "nonseekable")

        def __init__(
            self,
            fh: int = 0,
            direct_io: bool = False,
            keep_cache: bool = True,
            nonseekable: bool = False,
        ) -> None:
            """Take the same arguments as pyfuse3's class."""
            self.fh = fh
            self.direct_io = direct_io
            self.keep_cache = keep_cache
            self.nonseekable = nonseekable

    class FUSEError(Exception):  # type: ignore[no-redef]
        """The error that a handler raises to reply with an errno."""

        def __init__(self, errno: int) -> None:
            super().__init__(errno)
            self.errno = errno

        def __str__(self) -> str:
            return os.strerror(self.errno)

    class Operations:  # type: ignore[no-redef]
        """The base class of the handlers."""
