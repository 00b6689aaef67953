"""The removal of names from the kernel's cache after the lease that protected them has ended.

The kernel accepts no notification about a name while a request to change its directory is open,
and that request may itself wait for the lease. The mount therefore expires only *attributes* before
it returns a lease, which never blocks, and the names afterwards.

That is safe, because the kernel checks the permissions of a directory before it uses a name in it.
It must now ask the mount for them, and the mount withholds the answer while a cached name of that
directory is outdated (`dfs.fuse.cache.walks`).

One FUSE_NOTIFY_INC_EPOCH for all names would be cheaper, but it detaches submounts and makes open
files appear deleted.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import cached_property

import trio

from dfs.volume.items import inode_key

MAX_REPLY_DELAY = 0.5  # seconds after which no thread can still apply an old reply
Names = dict[tuple[int, bytes], int]  # (parent, name) or (inode, b"") -> inode, 0 if it is absent
Expire = Callable[[Mapping[tuple[int, bytes], int]], None]  # see `Invalidator.expire`
MayNotify = Callable[[int, bytes], Awaitable[bool]]  # see `NestedMountGuard.may_notify`
EntryKey = Callable[[int, bytes], bytes]  # the key of the ENTRY item for a parent and a name


class NameExpiry:
    """Names that the kernel may cache until `valid_until`, although no lease protects them."""

    def __init__(self, names: Names, valid_until: float, expire: Expire, key: EntryKey) -> None:
        """`valid_until` is a time on trio's clock."""
        self.names = names
        self.valid_until = valid_until
        self.pending = True  # until the kernel has expired the names
        self._expire = expire
        self._key = key
        self._outdated: dict[int, set[bytes]] = {}  # directory -> names that have changed
        # Threads that wait for a locked directory must not take those of the rest of the mount.
        self._threads = trio.CapacityLimiter(8)

    async def expire_attributes(self) -> None:
        """Make the kernel ask before it uses any of the directories or inodes."""
        inos = {parent for parent, _ in self.names} | set(self.names.values())
        await self._send({(ino, b""): ino for ino in inos if ino})

    async def expire_names(self, *, notify: bool) -> None:
        """Return when the kernel has none of the names. Without `notify`, they just time out."""
        names = dict.fromkeys((key for key in self.names if key[1]), 0)
        with trio.move_on_at(self.valid_until):
            if not notify:
                await trio.sleep_forever()
            await self._send(names)
        self.pending = False
        await trio.sleep(MAX_REPLY_DELAY)
        if notify:  # A thread may have applied its reply late. The kernel ignores late attributes.
            with trio.move_on_at(self.valid_until):
                await self._send(names)

    def changed(self, keys: Sequence[bytes] | None) -> None:
        """Note the items that another session has changed; None stands for all items."""
        for key in self._by_key if keys is None else keys:
            for parent, name in self._by_key.get(key, ()):
                self._outdated.setdefault(parent, set()).add(name)

    async def expire_outdated(self, directory: int, may_notify: MayNotify | None = None) -> None:
        """Return when the kernel has no name of this directory that is known to have changed.

        The names that `may_notify` rejects must time out.
        """
        if names := set(self._outdated.get(directory, ())):
            with trio.move_on_at(
                max(self.valid_until if self.pending else 0, trio.current_time() + MAX_REPLY_DELAY)
            ):
                safe = [n for n in names if may_notify is None or await may_notify(directory, n)]
                await self._send({(directory, name): 0 for name in safe})
                if len(safe) < len(names):
                    await trio.sleep_until(self.valid_until + MAX_REPLY_DELAY)
            self._outdated[directory] -= names

    @cached_property
    def children(self) -> dict[int, list[int]]:
        """The inodes of the names by directory, with 0 for an absent name."""
        found: dict[int, list[int]] = {}
        for (parent, name), ino in self.names.items():
            if name:
                found.setdefault(parent, []).append(ino)
        return found

    @cached_property
    def oplock_keys(self) -> dict[int, set[bytes]]:
        """The keys of the names and of their inodes, by directory."""
        found: dict[int, set[bytes]] = {}
        for key, names in self._by_key.items():
            for parent, name in names:
                found.setdefault(parent, set()).add(key)
                if ino := self.names[parent, name]:
                    found[parent].add(inode_key(ino))
        return found

    @cached_property
    def _by_key(self) -> dict[bytes, list[tuple[int, bytes]]]:
        found: dict[bytes, list[tuple[int, bytes]]] = {}
        for parent, name in self.names:
            if name:
                found.setdefault(self._key(parent, name), []).append((parent, name))
        return found

    async def _send(self, names: Names) -> None:
        await trio.to_thread.run_sync(
            self._expire, names, abandon_on_cancel=True, limiter=self._threads
        )
