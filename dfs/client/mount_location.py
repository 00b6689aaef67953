"""Lets a program ask a mount which volume and path one of its files stands for.

The mount table cannot tell: it has no volume ID, and a mounted directory may have been renamed.
A mount therefore answers the extended attribute `system.dfs.location`, which it never lists. The
value is the volume's ID in hexadecimal followed by the path. It is empty for a file that is not a
part of the live volume.
"""

from typing import NamedTuple

from dfs.base.ids import HISTORY_INO
from dfs.client.filesystem import FileSystem
from dfs.client.paths import path_of
from dfs.client.session.session import Session
from dfs.client.session.view.fixed import FixedSession

LOCATION_XATTR = b"system.dfs.location"


class MountLocation(NamedTuple):
    """A path in a live volume."""

    volume_id: bytes
    path: bytes

    @classmethod
    def in_session(cls, session: Session, path: bytes) -> MountLocation | None:
        """Return the location of a path, or None if the session reads a restore point."""
        return None if isinstance(session, FixedSession) else cls(session.volume, path)

    @classmethod
    def decode(cls, value: bytes) -> MountLocation | None:
        """Parse the answer of a mount."""
        volume, slash, path = value.partition(b"/")
        return cls(bytes.fromhex(volume.decode()), slash + path) if value else None


async def encoded_location(fs: FileSystem, ino: int) -> bytes:
    """Return the value of the attribute for an inode."""
    path = await path_of(fs, ino) if ino < HISTORY_INO else None
    location = MountLocation.in_session(fs.session, path) if path else None
    return location.volume_id.hex().encode() + location.path if location else b""
