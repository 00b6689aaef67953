"""Small state files in a data directory; each is a codec tuple (format, value), replaced whole."""

from collections.abc import Callable
from typing import Any

from dfs.base.codec import pack, unpack
from dfs.env import Disk
from dfs.errors import Corrupt, RemoteProtocolError

FORMAT = 1


def write_state(disk: Disk, name: str, value: object) -> None:
    """Replace the file atomically and durably."""
    disk.write_atomic(name, pack((FORMAT, value)))


def read_state[T](disk: Disk, name: str, parse: Callable[[Any], T]) -> T | None:
    """`parse` of the file's value, or None if there is no such file; raises `Corrupt`."""
    if not disk.exists(name):
        return None
    file = disk.open(name)
    try:
        version, value = unpack(file.pread(file.size(), 0))
        if version == FORMAT:
            return parse(value)
    except (RemoteProtocolError, TypeError, ValueError) as e:
        raise Corrupt(f"{disk.path(name)} is damaged ({e}): treat the disk as lost") from e
    finally:
        file.close()
    raise Corrupt(
        f"{disk.path(name)} has format {version!r}, but this program reads format {FORMAT}: run"
        " the newer version of dfs that wrote it"
    )
