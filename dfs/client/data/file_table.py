"""The table of the files that this client has open or has uncommitted writes for."""

import logging
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

import trio

from dfs.client.data.openfile import OpenFile
from dfs.client.session.session import Session
from dfs.errors import FsError
from dfs.volume import items
from dfs.volume.trees.node import Missing
from dfs.volume.view import Txn

if TYPE_CHECKING:
    from dfs.client.data.listener import DataListener

log = logging.getLogger(__name__)

RETRY_DELAY = 1.0  # seconds after a failed check for orphans
_ORPHANS = items.group(items.ADMIN_INO, items.ORPHAN)


class FileTable:
    """The `OpenFile` objects by inode, kept consistent with the commits of other sessions."""

    def __init__(self, session: Session) -> None:
        self.files: dict[int, OpenFile] = {}
        self.open_orphans: set[int] = set()  # inodes that are open here and have no name
        self.listeners: list[DataListener] = []
        self._session = session
        self._checks_requested = 0
        self._check_wanted = trio.Event()
        session.on_change(self._on_change)

    def is_open(self, ino: int) -> bool:
        """Whether this client has a handle of the file."""
        file = self.files.get(ino)
        return file is not None and file.handles > 0

    def remove_if_unused(self, file: OpenFile) -> None:
        """Remove the file from the table unless it is open, being changed or dirty."""
        if not (file.handles or file.queued or file.buffer) and self.files.get(file.ino) is file:
            del self.files[file.ino]

    def note_inode(self, file: OpenFile) -> None:
        """Remember the file's INODE item, if the view has it at hand.

        A reintegration needs the version that buffered writes overwrite, even after the view's tree
        was collected. Versions only grow, so an outdated item causes a conflict and hides none.
        """
        try:
            file.last_inode = self._session.view.get(items.inode_key(file.ino))
        except Missing:
            file.last_inode = None

    def mark_orphan(self, file: OpenFile) -> None:
        """Record that the file has lost its last name. Its open handles keep working."""
        file.orphan = True
        if file.handles:
            self.open_orphans.add(file.ino)

    def _mark_removed_elsewhere(self, file: OpenFile) -> None:
        file.removed_elsewhere |= not file.orphan
        self.mark_orphan(file)

    def mark_linked(self, file: OpenFile) -> None:
        """Record that an unnamed file has received its first name."""
        file.unnamed = file.orphan = False
        self.open_orphans.discard(file.ino)

    def _on_change(self, keys: Sequence[bytes] | None) -> None:
        """Invalidate the cached size and extents of files that other sessions have changed."""
        if keys is None:
            for each in self.files.values():
                each.changed_elsewhere()
                each.last_inode = None  # A rollback may have lowered the version.
            self.request_orphan_check()
        elif self.files:
            for key in keys:
                if file := self.files.get(int.from_bytes(key[:8], "big")):
                    file.changed_elsewhere()
                    if key[8] == items.INODE and self._session.mode == "rw":
                        # Writes during an outage need the inode, and so does their reintegration.
                        self._session.prefetch_inode(file.ino)
                        self.note_inode(file)
                elif key.startswith(_ORPHANS) and (file := self.files.get(items.suffix_u64(key))):
                    self._mark_removed_elsewhere(file)
                    if file.unnamed:  # A cancelled `link` may have given it a name.
                        self.request_orphan_check()

    @property
    def orphans_uncertain(self) -> bool:
        """Whether `open_orphans` may be incomplete, because a requested check has not finished."""
        return bool(self._checks_requested and self.files)

    def request_orphan_check(self) -> None:
        """Check all files again, after the view has skipped entries that may have unlinked some."""
        self._checks_requested += 1
        self._check_wanted.set()

    async def run_orphan_checks(self) -> None:
        """Serve `request_orphan_check` until cancelled."""
        while True:
            if not self._checks_requested:
                self._check_wanted = trio.Event()
                await self._check_wanted.wait()
            requested = self._checks_requested
            try:
                for file in list(self.files.values()):
                    links = await self._session.read(partial(_link_count, file.ino))
                    if links == 0:
                        self._mark_removed_elsewhere(file)
                    elif links and file.unnamed:
                        self.mark_linked(file)
            except FsError as e:
                log.debug("cannot check whether open files were unlinked: %s", e)
                await trio.sleep(RETRY_DELAY)
                continue
            if requested == self._checks_requested:
                self._checks_requested = 0


def _link_count(ino: int, txn: Txn) -> int | None:
    value = txn.get(items.inode_key(ino))
    return None if value is None else items.Inode.decode(value).nlink
