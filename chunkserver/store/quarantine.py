"""Corrupt replicas, which keep their intact parts in `quarantine/<chunk id>.bad`.

A quarantined copy is not in the index, so nothing counts it as a replica. It still serves reads of
its intact parts, and a repair combines it with other copies (`dfs.chunks.salvage`). The copy moves
here from its segment, so the quarantine takes no additional space and has no limit. If the
disk has no room for the move, the copy stays in its segment. A copy with a damaged header serves
nothing until it is combined with another.

A copy that a start finds corrupt after a crash is *torn*, and is named `<chunk id>.torn`. Most such
copies were never acknowledged, so they count as damage only once a reader asks for them.

A file is `pack((1, chunk id, segment, offset, reason, bytes))`. It is removed when the chunk has
been repaired, collected or handed over. The files of release 0.6 and earlier may lack the bytes.
"""

import contextlib
import logging

from dfs.base.codec import pack, unpack
from dfs.chunks import salvage
from dfs.env import Disk, DiskFile
from dfs.errors import DiskFull, NotFound, RemoteProtocolError, StoreFailed

log = logging.getLogger(__name__)

VERSION = 1
DIRECTORY = "quarantine"
BAD, TORN = "bad", "torn"  # the endings of the files
SECTOR = 4096  # bytes that a disk fails to read at once
MAX_FAILED_READS = 32  # of one copy; a failing disk takes seconds for each


class Quarantine:
    """The corrupt replicas that wait for repair."""

    def __init__(self, disk: Disk) -> None:
        """Read the listing; blocking."""
        self._disk = disk
        self.ids: set[bytes] = set()
        self.torn: set[bytes] = set()  # those of `ids` that no reader has asked for
        for name in disk.listdir(DIRECTORY):
            stem, _, kind = name.partition(".")
            if kind in (BAD, TORN) and len(stem) == 64:
                self.enlist(bytes.fromhex(stem), torn=kind == TORN)

    def enlist(self, chunk_id: bytes, *, torn: bool) -> None:
        """List a copy in memory. A copy that is known to be damage never becomes a torn one."""
        if not torn:
            self.torn.discard(chunk_id)
        elif chunk_id not in self.ids:
            self.torn.add(chunk_id)
        self.ids.add(chunk_id)

    def add(
        self,
        chunk_id: bytes,
        segment: int,
        offset: int,
        reason: str,
        data: bytes,
        *,
        torn: bool = False,
    ) -> None:
        """List a bad copy, and store it durably with the intact parts of an earlier one; blocking.

        After `DiskFull` or `StoreFailed`, the copy is listed but must stay in its segment.
        """
        if chunk_id in self.ids and (earlier := self.read(chunk_id)):
            data = salvage.merge(chunk_id, [earlier, data], {})
        self.enlist(chunk_id, torn=torn)
        name = _name(chunk_id, TORN if chunk_id in self.torn else BAD)
        try:
            self._disk.write_atomic(name, pack((VERSION, chunk_id, segment, offset, reason, data)))
        except DiskFull:
            self._disk.unlink(f"{name}.tmp")
            raise

    def read(self, chunk_id: bytes) -> bytes:
        """Return the unverified bytes of a copy, or b"" if there are none; blocking."""
        return self._read(_name(chunk_id, BAD)) or self._read(_name(chunk_id, TORN))

    def _read(self, name: str) -> bytes:
        try:
            with contextlib.closing(self._disk.open(name)) as file:
                fields = unpack(read_around_errors(file, file.size(), 0))
        except NotFound:
            return b""
        except (StoreFailed, RemoteProtocolError) as e:
            log.warning("%s is unreadable: %s", self._disk.path(name), e)
            return b""
        match fields:
            case (_, _, _, _, _, bytes(data)):
                return data
        return b""

    def remove(self, chunk_id: bytes) -> None:
        """Delete the files of a corrupt replica; blocking."""
        self._disk.unlink(_name(chunk_id, TORN))
        self._disk.unlink(_name(chunk_id, BAD))
        self._disk.sync_dir(DIRECTORY)  # Otherwise a power failure could start the repair again.
        self.ids.discard(chunk_id)
        self.torn.discard(chunk_id)


def read_around_errors(file: DiskFile, length: int, offset: int) -> bytes:
    """Read a range, with zeros for the unreadable sectors; blocking."""
    data = bytearray(length)
    failed = 0
    pending = [range(offset, offset + length)]
    while pending:
        part = pending.pop()
        try:
            found = file.pread(len(part), part.start)
        except StoreFailed:
            failed += 1
            middle = (part.start + part.stop + SECTOR) // 2 // SECTOR * SECTOR
            if part.start < middle < part.stop and failed < MAX_FAILED_READS:
                pending += range(middle, part.stop), range(part.start, middle)
        else:
            at = part.start - offset
            data[at : at + len(found)] = found
    return bytes(data)


def _name(chunk_id: bytes, kind: str) -> str:
    return f"{DIRECTORY}/{chunk_id.hex()}.{kind}"
