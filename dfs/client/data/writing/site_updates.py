"""A writer's side of `dfs.geo.local_writes`: its veto against another site's version of a file.

An *announcement* says that the site is about to overwrite or delete a file. It is an extended
attribute of inode 2, and is valid while the file has the ctime that it names.

    name                        value
    dfs.site.next | inode u64   (ctime, dataver, session of the worker)
"""

from functools import partial
from typing import NamedTuple

from dfs.base.codec import pack, unpack
from dfs.base.ids import SessionId
from dfs.client.posix.attributes import patch_inode
from dfs.client.session.session import Session
from dfs.errors import FsError
from dfs.volume import items
from dfs.volume.effects import SET
from dfs.volume.trees.tree import Missing
from dfs.volume.view import Txn, View

_PREFIX = items.SITE_KEYS + b"next"
ANNOUNCEMENT_RANGE = _PREFIX, _PREFIX + b"\xff" * 9


class UpdateAnnouncement(NamedTuple):
    """The state of a file when its update was announced."""

    ctime: int
    dataver: int
    sid: SessionId

    def encode(self) -> bytes:
        """The stored value."""
        return items.encode_xattr(pack(tuple(self)))

    @classmethod
    def decode(cls, value: bytes) -> UpdateAnnouncement:
        """Parse a stored value."""
        return cls(*unpack(items.decode_xattr(value)))


def announcement_key(ino: int) -> bytes:
    """The key of a file's announcement."""
    return _PREFIX + ino.to_bytes(8)


def stored_inode(source: Txn | View, ino: int) -> items.Inode | None:
    """An inode, or None if it is deleted."""
    value = source.get(items.inode_key(ino))
    return None if value is None else items.Inode.decode(value)


class SiteUpdates:
    """Vetoes the announced update of a clean file, before a write to that file is buffered.

    An announcement binds a session only from the flush that follows it. The view has the
    announcement by then, so it need not be fresh, and without a flush there is nothing to look up.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self.settled_flush = 0  # No announcement from before this flush is left.
        self._vetoed: dict[int, bytes] = {}  # announcements by inode, since the last flush
        session.on_flush(self._look_ahead)

    async def _look_ahead(self) -> None:
        """Settle a flush now, so that a write during a later outage has nothing to fetch."""
        self._vetoed.clear()
        while self.needs_veto(items.ADMIN_INO):  # This inode is never announced.
            await self._veto(items.ADMIN_INO)

    def needs_veto(self, ino: int) -> bool:
        """Whether the caller must await `veto`, and then ask again."""
        if self._session.newest_flush == self.settled_flush:
            return False
        if self._session.awaits_reintegration:  # That checks the write.
            return False
        try:
            return self._find_unvetoed(ino) is not None
        except Missing:
            return True

    async def veto(self, ino: int, *, cached: bool) -> None:
        """Invalidate the file's announcement, or fetch what is needed to find it.

        A page cache discards a `cached` write that fails. If its veto fails, the client gives up
        the session instead, before its view can show the update. A commit of the write from the
        older view conflicts with the update.
        """
        try:
            await self._veto(ino)
        except FsError as e:
            if not cached:
                raise
            why = f"a write could not hold up another site's update: {e}"
            self._session.lose_before_next_change(why)
            if not self._session.awaits_reintegration:
                raise

    async def _veto(self, ino: int) -> None:
        try:
            announcement = self._find_unvetoed(ino)
        except Missing as e:
            await self._session.fetch(e.hashes)
            return
        if announcement is not None:
            await self._session.transact(partial(_advance_ctime, ino), kept=True)
            self._vetoed[ino] = announcement

    def _find_unvetoed(self, ino: int) -> bytes | None:
        """The file's announcement, unless this client has vetoed it.

        A changed ctime proves no veto. A `touch` changes it too, but does not conflict with an
        update that is already on its way to the leader.
        """
        view = self._session.view
        if (value := view.get(announcement_key(ino))) is not None:
            return None if value == self._vetoed.get(ino) else value
        if next(view.scan(*ANNOUNCEMENT_RANGE), None) is None:
            self.settled_flush = self._session.newest_flush
        return None


def _advance_ctime(ino: int, txn: Txn) -> None:
    """Change a file in a way that sites do not share. Unlike LAST, SET conflicts with readers."""
    if (inode := stored_inode(txn, ino)) is not None:
        patch_inode(txn, ino, (items.F_CTIME, SET, inode.ctime + 1))
