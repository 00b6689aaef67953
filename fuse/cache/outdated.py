"""The correction of old permissions and parents, which a reply to GETATTR cannot achieve.

The kernel sends GETATTR before it checks a permission. It ignores the reply if another reply or an
invalidation has arrived in the meantime, and then checks against what it had before. It also
resolves `..` by itself, and learns that a directory has moved only from a lookup of the new name.

If another client has changed either, the GETATTR therefore waits until a helper process has called
`stat` on the inode's current path.

The kernel cannot move a directory to its new parent while any rename between two directories is in
progress, not even for the lookups of that rename. It fails the lookup with ESTALE by itself, and
would fail the retry too. The helper therefore also runs before such a retry (`before_retry`).

The helper is the `prober`, and a *probe* is one such `stat`. The helper's own requests arrive at
this mount too. They are recognized by `prober.pid`, and must not wait for the helper.
"""

import logging
from functools import partial

import trio

from dfs.base.ids import HISTORY_INO, ROOT_INO
from dfs.client.data.inode_paths import InodePaths
from dfs.client.filesystem import Attr, FileSystem
from dfs.errors import NotFound
from dfs.fuse.cache.inodes import InodeTable, Name
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.callers import FuseCaller
from dfs.fuse.processes.prober import StatProber
from dfs.volume import items
from dfs.volume.grants.coverage import is_directory
from dfs.volume.view import Txn

log = logging.getLogger(__name__)

MAX_REPORTED = 10_000  # inodes whose permissions are remembered; forgetting one can cost a `stat`
TIMEOUT = 2.0  # seconds; the helper may need a lock in the kernel that the caller holds
LONGEST_PATH = 4096  # bytes
Permissions = tuple[int, int, int]  # mode, owner and group


class OutdatedInodes:
    """The inodes of which the kernel may have old permissions or an old parent."""

    def __init__(
        self,
        fs: FileSystem,
        inodes: InodeTable,
        invalidator: Invalidator,
        prober: StatProber | None,
    ) -> None:
        """Without a `prober`, which must have no other user, nothing is corrected."""
        self._fs = fs
        self._inodes = inodes
        self._invalidator = invalidator
        self._prober = prober
        # The permissions that the kernel was given. An inode is absent if the kernel may have
        # different ones, for example because replies disagreed after another client's change.
        self._reported: dict[int, Permissions] = {}
        self._changed: set[int] = set()  # by other clients, in any way
        self._probing = 0  # the inode for which `correct` runs the helper, or 0
        self._turn = trio.Lock()  # held by the request that uses the helper
        self._old_names: dict[int, Name] = {}  # directories that the kernel may have failed to move
        self._finders: dict[int, int] = {}  # thread -> such a directory that it has just looked up

    @property
    def awaits_helper(self) -> bool:
        """Whether a request waits for the helper, whose own requests must then be served."""
        return self._turn.locked()

    def reported(self, attr: Attr) -> None:
        """Note the attributes in a reply."""
        permissions = attr.mode, attr.uid, attr.gid
        if attr.ino not in self._changed:
            if len(self._reported) >= MAX_REPORTED:
                self._reported.clear()
            self._reported[attr.ino] = permissions
        elif self._reported.get(attr.ino) != permissions:
            self._reported.pop(attr.ino, None)

    def known_permissions(self, ino: int) -> Permissions | None:
        """Return the permissions that the kernel was given, or None if they are uncertain."""
        return self._reported.get(ino)

    def changed(self, *inos: int) -> None:
        """Note that another client has changed these cached inodes."""
        self._changed.update(inos)

    def forget(self, ino: int) -> None:
        """Drop the state of an inode that the kernel has forgotten."""
        self._changed.discard(ino)
        self._reported.pop(ino, None)
        self._old_names.pop(ino, None)

    def found_directory(self, thread: int, parent: int, ino: int) -> bool:
        """Note a lookup that is about to be answered. Return whether the kernel may fail it."""
        known = self._inodes.name_of(ino)
        if self._prober is None or known is None or ino >= HISTORY_INO:
            return False
        if known[0] != parent and known[1]:  # The kernel knows it by a name in another directory.
            self._old_names.setdefault(ino, known)
        if ino not in self._old_names or thread == self._prober.pid:
            return False
        if len(self._finders) >= MAX_REPORTED:
            self._finders.clear()
        self._finders[thread] = ino
        return True

    async def before_retry(self, thread: int, ino: int) -> bool:
        """Return whether a GETATTR may begin the retry of such a lookup, and let that succeed."""
        moved = self._finders.pop(thread, 0)  # 0 if the thread has made no such lookup
        prober = self._prober
        if moved == ino:  # The thread has reached the directory.
            self._old_names.pop(moved, None)
        if moved in (0, ino) or prober is None:
            return False
        with trio.move_on_after(TIMEOUT):
            async with self._turn:
                if (old := self._old_names.get(moved)) is None:
                    return True
                parent, name = old
                new_path = await self._fs.session.peek(partial(self._path, moved))
                old_path = await self._fs.session.peek(partial(self._path, parent)) + b"/" + name
                await prober.stat(moved, new_path, thread)
                # Another rename may have kept the helper from moving the directory too. A lookup
                # of the old name then makes the kernel drop that name, so that no move is needed.
                await prober.stat(moved, old_path, thread)
                self._old_names.pop(moved, None)
        return True

    async def correct(self, ino: int, ctx: FuseCaller) -> None:
        """Return when the kernel has the permissions and the parent that the view has."""
        prober = self._prober
        peek = self._fs.session.peek
        unknown = self._is_inherited(ino) and ino not in self._reported and ino != self._probing
        if unknown and await peek(lambda txn: is_directory(txn.view, ino)):
            self._changed.add(ino)  # It may have moved before this process started.
        suspect = ino in self._changed or ino == self._probing
        if not suspect or prober is None or ctx.pid == prober.pid:
            return
        if not await peek(partial(self._check, ino)) and ino != self._probing:
            return
        with trio.move_on_after(TIMEOUT):
            async with self._turn:
                try:
                    if (path := await peek(partial(self._begin_probe, ino))) is not None:
                        await self._invalidator.wait_current(ino)
                        self._invalidator.expire_attributes(ino)  # This voids all older replies.
                        await prober.stat(ino, path, ctx.pid)
                finally:
                    self._probing = 0
            return
        log.warning("the kernel did not fetch inode %x again within %g s", ino, TIMEOUT)

    async def fetch(self, ino: int, thread: int) -> None:
        """Make the kernel fetch the attributes of a file that a thread has open."""
        if self._prober is not None and thread != self._prober.pid:
            with trio.move_on_after(TIMEOUT):
                async with self._turn:
                    await self._prober.stat(ino, await self.path_of(ino), thread)

    async def path_of(self, ino: int) -> bytes:
        """Return the current path of an inode inside the mount; it is empty if there is none."""
        return await self._fs.session.peek(partial(self._path, ino))

    def _is_inherited(self, ino: int) -> bool:
        """Whether only a previous process of this mount knew the kernel's name of an inode."""
        inodes = self._inodes
        return inodes.partial and inodes.root != ino < HISTORY_INO and not inodes.name_of(ino)

    def _check(self, ino: int, txn: Txn) -> bool:
        """Return whether the kernel may be wrong about an inode, and stop suspecting it if not."""
        if ino in self._changed and (value := txn.get(items.inode_key(ino))):
            inode = items.Inode.decode(value)
            place = self._inodes.name_of(ino)
            displaced = place[0] != inode.parent if place else self._is_inherited(ino)
            moved = inode.kind == items.DIR and displaced
            if moved or self._reported.get(ino) != (inode.mode, inode.uid, inode.gid):
                return True
        self._changed.discard(ino)
        return False

    def _begin_probe(self, ino: int, txn: Txn) -> bytes | None:
        """Return the path for the helper, or None if an earlier request has done the work."""
        if not self._check(ino, txn):
            return None
        path = self._path(ino, txn)
        self._changed.discard(ino)
        self._reported.pop(ino, None)
        self._probing = ino
        return path

    def _path(self, ino: int, txn: Txn) -> bytes:
        """The current path of an inode inside the mount; empty if there is none."""
        path = b""
        while ino != self._inodes.root:
            if ino == ROOT_INO or len(path) > LONGEST_PATH:
                return b""
            place = self._inodes.name_of(ino)
            entry = self._fs.namespace.find(txn, *place) if place else None
            if place is None or entry is None or entry[1] != ino:
                try:
                    place = InodePaths().place(ino, txn)
                except NotFound:
                    return b""
            ino = place[0]
            path = b"/" + place[1] + path
        return path
