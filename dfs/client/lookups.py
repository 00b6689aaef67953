"""Lookups and listings that show every change which any client completed before they began.

Without a lease, such a read needs a request to the leader. One request serves all reads of the
same call, such as the components of a path or the pages of a listing. The call collects the inodes
that it has *confirmed*, and needs a further request only to enter another session's write lease,
or for a name in a shared directory.
"""

import errno
from collections.abc import Callable, Collection
from contextvars import ContextVar, Token

from dfs.base.ids import ROOT_INO
from dfs.client.posix import listing
from dfs.client.posix.attributes import Attr
from dfs.client.posix.listing import Entry
from dfs.client.posix.namespace import Namespace
from dfs.client.session.session import Session
from dfs.errors import FsError
from dfs.volume.grants.coverage import inodes_in
from dfs.volume.items import entry_key
from dfs.volume.localtxn import TrackedTxn
from dfs.volume.view import Txn

UPCOMING = 2  # inode numbers that are acquired together with an absent name
NAMED_LOOKS = 2  # flushes of single oplocks in one read, before it flushes their whole directories


class PathWalk:
    """A block whose lookups in one volume belong to one call, and so share their requests."""

    __slots__ = ("_token", "confirmed", "defers_directories", "passed")
    _token: Token[PathWalk | None]

    def __init__(
        self, *confirmed: int, defers_directories: bool = False, passing: bool = False
    ) -> None:
        """`confirmed` are inodes that a request has already refreshed since the call began.

        With `defers_directories`, the caller refreshes each directory that it finds before it uses
        the attributes. A lookup then does not wait for a session that has a lease on it.
        `passing` is the same for shared directories only, which `passed` then collects.
        """
        self.confirmed = set(confirmed)
        self.defers_directories = defers_directories
        self.passed: set[int] | None = set() if passing or defers_directories else None

    def __enter__(self) -> None:
        self._token = _walk.set(self)

    def __exit__(self, *_error: object) -> None:
        _walk.reset(self._token)


_walk: ContextVar[PathWalk | None] = ContextVar("walk", default=None)


async def read_current[T](session: Session, op: Callable[[Txn], T]) -> T:
    """Give this guarantee to any read-only operation that raises no errors of its own."""

    def tracked(txn: Txn) -> tuple[T, set[int], set[bytes]]:
        own = TrackedTxn(txn.view)
        return op(own), inodes_in(own.read) or {ROOT_INO}, session.oplocks.named_keys(own.read)

    confirmed: set[int] = set()
    flushed: set[bytes] = set()
    looks = 0
    while True:
        result, inos, keys = await session.peek(tracked)
        if session.rights(*inos).current:
            return result
        if keys - flushed and (looks := looks + 1) <= NAMED_LOOKS:
            await session.oplocks.flush_keys(keys, confirmed)
            flushed |= keys
        elif not await session.confirm(inos, confirmed, oplocks=not (keys and keys <= flushed)):
            return result


class CurrentNames:
    """The reads of `FileSystem` that resolve or list names."""

    def __init__(self, session: Session, namespace: Namespace) -> None:
        self._session = session
        self._namespace = namespace

    async def find(self, parent: int, name: bytes) -> Attr | None:
        """Return the committed attributes of a name, or None. Raises ENOENT or ENOTDIR."""
        session = self._session
        lookup = self._namespace.lookup
        if session.rights().current:
            return await session.read(lambda txn: lookup(txn, parent, name))
        walk = _walk.get() or PathWalk()
        counted = False
        looks = 0
        while True:
            attr = None
            removed = None
            try:
                attr = await session.peek(lambda txn: lookup(txn, parent, name))
            except FsError as e:
                if e.errno != errno.ENOENT:
                    raise
                removed = e
            # A name cannot move or disappear without a change of its inode.
            decisive = parent if attr is None or name == b".." else attr.ino
            directory = attr is not None and attr.is_dir
            rights = session.rights(decisive)
            if rights.current:
                break
            oplocks = attr is not None  # whether those on `decisive` matter
            if directory and walk.passed is not None:
                oplocks = False
                if session.oplocks.is_shared(decisive):
                    walk.passed.add(decisive)
            elif not directory and session.oplocks.is_shared(parent):
                key = entry_key(parent, self._namespace.cookie(name))
                ino = attr.ino if attr else 0
                if session.oplocks.holds_name(parent, key, ino):
                    break
                if (looks := looks + 1) == 1:
                    upcoming = session.upcoming_inos(UPCOMING)
                    await session.oplocks.look_up(parent, key, ino, upcoming, walk.confirmed)
                    continue
                oplocks &= looks == 2  # A later file was given this name after the call began.
            above = directory and not (oplocks and session.oplocks.is_shared(decisive))
            if above and rights.keeps_place and session.rights().fresh:
                break  # Only its times, size and link count may be as old as a fresh view.
            if not counted:
                session.note_unleased_read(decisive, passing=directory)
                counted = True
            if directory and walk.defers_directories:
                decisive = parent
            if not await session.confirm((decisive,), walk.confirmed, oplocks=oplocks):
                break
        if removed is not None:
            raise removed
        return attr

    async def open_directory(self, ino: int) -> set[int]:
        """Start a listing; returns the confirmed inodes. Raises like `find`."""
        session = self._session
        walk = _walk.get()
        confirmed = set() if walk is None else set(walk.confirmed)
        if not session.rights(ino).current:
            session.note_unleased_read(ino)
            # A mount refreshes again when the listing is read. It may only want to sync.
            await session.confirm((ino,), confirmed, oplocks=not (walk and walk.defers_directories))
        await session.read(lambda txn: self._namespace.directory(txn, ino))
        return confirmed

    async def entries(
        self, ino: int, cookie: int, limit: int, taken: Collection[bytes], confirmed: set[int]
    ) -> list[Entry]:
        """Return a page of a listing that has been started, with committed attributes."""
        session = self._session

        def op(txn: Txn) -> list[Entry]:
            self._namespace.directory(txn, ino)
            return listing.entries(txn, ino, cookie, limit, taken)

        while True:
            found = await session.read(op)
            volume = session.rights()
            if volume.current or (confirmed and not volume.pending_elsewhere):
                return found
            # An entry may be the root of another lease, or a hard link from outside the own one.
            leased = session.rights(ino).current
            inos = [a.ino for _, _, a in found if a.nlink > 1 or not leased]
            if not inos or session.rights(*inos).current:
                return found
            if not await session.confirm(inos, confirmed):
                return found
