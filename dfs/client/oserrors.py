"""Gives the errors of the public API a second base class from Python's `OSError` family.

Inside dfs, `except OSError` means that a local disk or socket failed, so the classes of
`dfs.errors` must not derive from `OSError`. Errors are converted only where they leave `Volume`,
`File` or the fsspec adapter. A converted error keeps its class, message and attributes.
"""

import contextlib
import functools
import os
from collections.abc import Iterator
from typing import Any

from dfs.errors import DfsError, FsError

_Filename = str | bytes | os.PathLike[str] | os.PathLike[bytes] | None


def as_os_error(
    error: DfsError, filename: _Filename = None, filename2: _Filename = None
) -> OSError:
    """Return a copy of `error` that is also the `OSError` for its errno."""
    kind = getattr(error, "_dfs_class", type(error))
    names = [None if name is None else os.fspath(name) for name in (filename, filename2)]
    return _build(kind, error.args, {**vars(error), "errno": error.errno}, *names)


@contextlib.contextmanager
def os_errors(filename: _Filename = None, filename2: _Filename = None) -> Iterator[None]:
    """Convert an `FsError` of the block, which works on these paths."""
    try:
        yield
    except FsError as e:
        if hasattr(e, "_dfs_class"):
            raise
        raise as_os_error(e, filename, filename2).with_traceback(e.__traceback__) from e.__cause__


def _build(
    kind: type, args: tuple[object, ...], state: dict[str, Any], *names: _Filename
) -> OSError:
    builtin = type(OSError(state["errno"], ""))  # the constructor selects the subclass
    error = OSError.__new__(_combine((kind, builtin)))
    vars(error).update(state)
    error.args, error.strerror = args, os.strerror(state["errno"])
    error.filename, error.filename2 = names
    return error


@functools.cache
def _combine(bases: tuple[type, type]) -> type[OSError]:
    kind, builtin = bases

    def reduce(self: OSError) -> tuple[object, ...]:  # pickle cannot import the class by its name
        return _build, (kind, self.args, vars(self), self.filename, self.filename2)

    members = {
        "__new__": builtin.__new__,
        "__str__": Exception.__str__,
        "__reduce__": reduce,
        "_dfs_class": kind,
    }
    return type(kind.__name__, bases, members)
