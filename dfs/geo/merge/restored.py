"""The first capture of a worker, whose site may have been restored from a disk image.

The image may hold changes that were not captured yet. The site has captured them after the image
was taken, in its *lost future*, and other sites may have replaced or deleted them since. With new
dots, they would come back as concurrent changes.

A peer's version vector shows a lost future: it has dots of this site that the site itself lacks.
They may also stem from another image, which never had those changes. An actor therefore counts only
if it was running when the image was taken, or if its ID begins with this capture's *tag*. The tag
is a hash of the oldest change in the capture that makes an actor's first dot.

The changes from before the future's last dot get a dot from its very beginning. Counters follow the
clock, so no real change has that dot. Each state that has seen the future covers it, and the
ordinary merge drops the repeated changes in favour of their originals or successors.

The ctime decides whether a change is older. A wrong clock could make a new write look old, so each
such version is also saved among the discarded ones.
"""

from functools import partial
from typing import Any, NamedTuple

from dfs.base.codec import pack
from dfs.base.hashing import digest
from dfs.geo.merge.bindings import linked_inode
from dfs.geo.merge.capture import LocalCapture
from dfs.geo.merge.merger import StateMerger
from dfs.geo.merge.records import Dot, VersionVector
from dfs.geo.merge.state import SharedState
from dfs.volume.items import DIR, Inode

TAG_SIZE = 3  # bytes; the rest of an actor's ID stays random


class _LostFuture(NamedTuple):
    first: Dot  # unused, and below all its dots
    end: int  # its last counter, which is a time in ns


class FirstCapture(LocalCapture):
    """Captures as usual, but dates back the changes that a lost future has captured already."""

    def __init__(self, seen_by_peers: VersionVector, now: int, *args: Any) -> None:
        """`args` are those of `LocalCapture`. The actor must not have made a change."""
        super().__init__(*args)
        self._seen_by_peers = seen_by_peers
        self._now = now
        self._future: _LostFuture | None = None

    async def run(self, before: SharedState, merger: StateMerger) -> None:
        """See `LocalCapture.run`."""
        await super().run(before, merger)
        if self._future is None:
            return
        for ino in self._suspects:
            binding = await self._bindings.of_inode(ino)
            if binding and binding.version and binding.version.dot == self._future.first:
                await merger.save_version(binding.file_id, binding.version)

    async def _update_bindings(self, merger: StateMerger) -> None:
        await super()._update_bindings(merger)
        actor = self._actor
        start = actor.seen.by_site().get(actor.site, 0)
        if (tag := await self._tag(start)) is None:
            return
        actor.id = tag + actor.id[TAG_SIZE:]
        lost = sorted(
            (counter, other)
            for other, (counter, site) in self._seen_by_peers.items()
            if site == actor.site
            and counter > start
            and (other in actor.seen or other.startswith(tag))
        )
        if lost:
            (_, earliest), (end, _) = lost[0], lost[-1]
            if end < self._now:  # A ctime proves nothing while the clock is behind the future.
                self._future = _LostFuture((earliest, start + 1), end)

    async def _tag(self, start: int) -> bytes | None:
        """The hash of the oldest change after the time `start`, if there is one."""
        oldest: tuple[bool, int, int] | None = None
        for ino in self._suspects:
            inode = await self._trees.run(partial(linked_inode, self._txn, ino))
            if inode and inode.ctime > start:
                change = inode.kind == DIR, inode.ctime, ino  # Directories soon change again.
                oldest = min(oldest or change, change)
        return digest(pack(oldest))[:TAG_SIZE] if oldest else None

    def _dot_for(self, inode: Inode) -> Dot:
        dot = self._actor.new_dot()  # The vector must name the actor of new file IDs in any case.
        if self._future is None:
            return dot
        earliest, counter = first = self._future.first
        if not counter < inode.ctime < self._future.end:
            return dot
        self._actor.seen[earliest] = counter, self._actor.site
        return first
