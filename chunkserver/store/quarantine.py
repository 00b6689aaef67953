"""Corrupt replicas that are kept for inspection, as `quarantine/<chunk id>.bad`.

A file is `pack((1, chunk id, segment, offset, reason, bytes))`. The bytes are omitted once the
directory reaches `LIMIT`, so that a failing disk does not fill up. The file is removed when the
chunk has been repaired or collected.
"""

import contextlib

from dfs.base.codec import pack
from dfs.env import Disk
from dfs.errors import DiskFull

VERSION = 1
DIRECTORY = "quarantine"
LIMIT = 256 << 20


class Quarantine:
    """The list of corrupt replicas that wait for repair."""

    def __init__(self, disk: Disk) -> None:
        """Read the listing; blocking."""
        self._disk = disk
        self._sizes: dict[bytes, int] = {}  # of the files
        self.ids: set[bytes] = set()
        for name in disk.listdir(DIRECTORY):
            stem, _, kind = name.partition(".")
            if kind == "bad" and len(stem) == 64:
                chunk_id = bytes.fromhex(stem)
                self.ids.add(chunk_id)
                with contextlib.closing(disk.open(f"{DIRECTORY}/{name}")) as file:
                    self._sizes[chunk_id] = file.size()
        self._bytes = sum(self._sizes.values())

    def add(self, chunk_id: bytes, segment: int, offset: int, reason: str, data: bytes) -> None:
        """List a bad copy; blocking."""
        if self._bytes + len(data) > LIMIT:
            data = b""
        self.ids.add(chunk_id)
        content = pack((VERSION, chunk_id, segment, offset, reason, data))
        with contextlib.suppress(DiskFull):  # then it is listed until the next start only
            self._disk.write_atomic(f"{DIRECTORY}/{chunk_id.hex()}.bad", content)
            self._bytes += len(content) - self._sizes.get(chunk_id, 0)
            self._sizes[chunk_id] = len(content)

    def remove(self, chunk_id: bytes) -> None:
        """Delete the file of a corrupt replica; blocking."""
        self._disk.unlink(f"{DIRECTORY}/{chunk_id.hex()}.bad")
        self._disk.sync_dir(DIRECTORY)  # Otherwise a power failure could start the repair again.
        self._bytes -= self._sizes.pop(chunk_id, 0)
        self.ids.discard(chunk_id)
