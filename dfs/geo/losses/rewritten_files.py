"""Repairs the files of a site whose lost chunks exist at no other site.

A conversion, a compaction or a cleaning gives a file other chunks, and makes no new version. The
shared state still names the chunks from before, which have the same bytes and which every site has.
A repair is one more rewrite, back to those chunks. If the lost chunk differed from one of them only
in its redundancy class, the repair stores it again, so that restore points become readable too.
"""

from collections.abc import Set
from functools import partial

from dfs.base.ids import redundancy_of
from dfs.client.chunks.store import PreparedChunk
from dfs.client.data.contents import FileContents
from dfs.client.posix.object_marks import renew_mark, valid_mark
from dfs.errors import Corrupt, NoQuorum, NotFound
from dfs.geo.merge.applier import LiveVolume
from dfs.geo.merge.bindings import InodeBinding, linked_inode
from dfs.geo.merge.content import StoredContent
from dfs.geo.merge.editor import EditContext, merge_namespace
from dfs.geo.merge.replica import CAPTURED, SiteReplica
from dfs.geo.storage import ClusterTrees
from dfs.volume import extents, items
from dfs.volume.extents import Extent
from dfs.volume.view import Txn


class RewrittenFileRepair:
    """One pass over damaged files, after a capture. `needed` has the chunks to fetch for it."""

    def __init__(
        self, store: ClusterTrees, replica: SiteReplica, volume: LiveVolume, lost: Set[bytes]
    ) -> None:
        self.needed: set[bytes] = set()
        self._store = store
        self._replica = replica
        self._volume = volume
        self._lost = lost
        self._converted: dict[tuple[bytes, int], bytes] = {}  # by shared ID and redundancy class

    async def repair(self, ino: int) -> None:
        """Replace the lost extents of an inode that shows the shared version of its file."""
        state = self._replica.state
        binding = await self._replica.bindings.of_inode(ino)
        file = binding and await state.find(binding.file_id)
        if not binding or not file or file.version != binding.version:
            return  # An update is about to replace its content.
        captured = self._store.open(self._store.root(CAPTURED))
        async for row in captured.scan(items.group(ino, items.EXTENT)):
            (damaged,) = extents.decode([row])
            if damaged.chunk_id in self._lost and (
                new := await self._replacement(damaged, state.content(binding.file_id))
            ):
                await self._volume.transact(partial(self._replace, binding, damaged, new))

    async def _replacement(self, damaged: Extent, shared: StoredContent) -> list[Extent] | None:
        """Readable extents with the same bytes, or None if some are missing."""
        found, _ = await shared.window(damaged.offset)
        parts = [e.part(e.offset, min(e.end, damaged.end)) for e in found if e.offset < damaged.end]
        if any(part.chunk_id == damaged.chunk_id for part in parts):
            return None  # The other sites have this very chunk.
        # A rewrite may have filled small holes with zeros.
        borders = [damaged.offset, *(at for e in parts for at in (e.offset, e.end)), damaged.end]
        for start, end in zip(borders[::2], borders[1::2], strict=True):
            if end - start > extents.SMALL_GAP:
                return None
            if start < end:
                parts.append(extents.inline(start, bytes(end - start)))
        new = []
        for part in parts:
            if not part.chunk_id:
                new.append(part)
            elif chunk_id := await self._in_class(part.chunk_id, redundancy_of(damaged.chunk_id)):
                new.append(part._replace(chunk_id=chunk_id))
        return sorted(new) if len(new) == len(parts) else None

    async def _in_class(self, chunk_id: bytes, redundancy: int) -> bytes | None:
        """Store a shared chunk in a redundancy class. Returns None if it is lost too."""
        chunks = self._store.chunks
        if (chunk_id, redundancy) not in self._converted and chunk_id not in self.needed:
            try:
                encoded = await chunks.read_encoded(chunk_id)
            except NotFound, NoQuorum, Corrupt:
                self.needed.add(chunk_id)
            else:
                new_id = (await chunks.prepare_encoded(encoded, redundancy)).chunk_id
                await self._store.written.put(PreparedChunk(new_id, (encoded,), ()))
                self._converted[chunk_id, redundancy] = new_id
        return self._converted.get((chunk_id, redundancy))

    def _replace(
        self, binding: InodeBinding, damaged: Extent, new: list[Extent], txn: Txn, _: EditContext
    ) -> None:
        ino = binding.ino
        if new == [damaged] or linked_inode(txn, ino) is None:
            return
        mark = valid_mark(txn, ino)
        contents = FileContents(merge_namespace(txn.view.salt), clear_privileges=False)
        if contents.replace(txn, ino, [damaged], new):
            renew_mark(txn, ino, mark, removes_old=False)
