"""Marks for chunks whose pages are freed before a record says that they are removed.

A completely full disk forces that order. A mark is the name `segments/<chunk id>.punched`,
which needs no data block. A start verifies the marked chunks, so a leftover mark is harmless.

The store acknowledges no put or touch until durable records have replaced all marks. A full XFS
refuses new files, so the mark is then a hard link to the active segment. If the directory has no
room for a name either, the deletion fails and the chunk stays intact.
"""

import os
from collections.abc import Iterable, Sequence
from contextlib import suppress

from dfs.chunkserver.store.open_segments import SEGMENTS, segment_name
from dfs.disk.real import RealDisk
from dfs.env import Disk
from dfs.errors import DiskFull

SUFFIX = ".punched"


class PunchMarks:
    """The chunks that may be destroyed although the log still has them. All methods block."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        names = (name for name in disk.listdir(SEGMENTS) if name[64:] == SUFFIX)
        self.ids = {bytes.fromhex(name[:64]) for name in names}

    def add(self, chunk_ids: Sequence[bytes], active: int) -> int:
        """Durably mark the first chunks, until the directory is full. Return their number."""
        count = 0
        with suppress(DiskFull):
            for chunk_id in chunk_ids:
                self._create(_name(chunk_id), active)
                self.ids.add(chunk_id)
                count += 1
        self._disk.sync_dir(SEGMENTS)
        return count

    def _create(self, name: str, active: int) -> None:
        """Create an empty file, or else a link to the active segment, which a full XFS accepts."""
        disk = self._disk
        try:
            disk.open(name, create=True).close()
        except DiskFull as full:
            if not isinstance(disk, RealDisk):
                raise
            try:
                os.link(disk.path(segment_name(active)), disk.path(name))
            except OSError as e:
                raise full from e

    def remove(self, chunk_ids: Iterable[bytes]) -> None:
        """Remove the marks of chunks that are intact or durably removed."""
        for chunk_id in chunk_ids:
            self._disk.unlink(_name(chunk_id))
            self.ids.discard(chunk_id)


def _name(chunk_id: bytes) -> str:
    return f"{SEGMENTS}/{chunk_id.hex()}{SUFFIX}"
