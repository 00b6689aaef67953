"""Checks of local paths that do not take an unreadable file for a missing one.

The methods of `pathlib` hide every `OSError`. On a failing disk, a dead mount or without
permission, a program would then conclude that it has no data, key or credential. These functions
raise the error instead.
"""

import errno
import os
import stat
from fnmatch import fnmatchcase
from pathlib import Path

_MISSING = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


def _mode(path: os.PathLike[str], *, follow_symlinks: bool = True) -> int | None:
    try:
        return Path(path).stat(follow_symlinks=follow_symlinks).st_mode
    except OSError as e:
        if e.errno not in _MISSING:
            raise
        return None
    except ValueError:  # No file has a name with a null byte.
        return None


def exists(path: os.PathLike[str]) -> bool:
    """Whether the path leads to a file of any type."""
    return _mode(path) is not None


def is_dir(path: os.PathLike[str]) -> bool:
    """Whether the path leads to a directory."""
    return stat.S_ISDIR(_mode(path) or 0)


def is_file(path: os.PathLike[str]) -> bool:
    """Whether the path leads to a regular file."""
    return stat.S_ISREG(_mode(path) or 0)


def is_symlink(path: os.PathLike[str]) -> bool:
    """Whether the path itself is a symbolic link."""
    return stat.S_ISLNK(_mode(path, follow_symlinks=False) or 0)


def matching(directory: Path, pattern: str) -> list[Path]:
    """The entries of a directory whose names match a shell pattern. A missing one has none."""
    try:
        return [path for path in directory.iterdir() if fnmatchcase(path.name, pattern)]
    except OSError as e:
        if e.errno not in _MISSING:
            raise
        return []
