"""Versions that the shared state has before their chunks, at a site that is short of space.

Such an *awaited* version is merged like any other, so the version vector keeps its meaning. The
volume shows the previous version until the chunks are here, and a local write meanwhile is
concurrent. No merge reads or discards an awaited version.

If no site can supply the chunks any more, the version is *abandoned*. That is a local change, in
which the content that the volume still shows replaces the awaited one.
"""

from collections.abc import Collection

from dfs.geo.merge.capture import LocalCapture
from dfs.geo.merge.merger import StateMerger
from dfs.geo.merge.records import FAMILY_SIZE, ContentVersion, FileId, VersionVector
from dfs.geo.merge.rules import JoinedFamily
from dfs.geo.merge.state import SharedState

AwaitedVersion = tuple[FileId, ContentVersion]
_WRITTEN = -1  # a `dataver` that no inode has, so the capture gives the inode a new version


async def is_replaced(own: SharedState, seen: VersionVector, file_id: FileId) -> bool:
    """Whether a peer with the vector `seen` knows all local versions of a file."""
    files = (await own.family(file_id)).members.values()
    return all(seen.covers(file.version.dot) for file in files if file.version)


async def may_await(
    own: SharedState, theirs: SharedState, seen: VersionVector, file_id: FileId
) -> bool:
    """Whether merging a peer's file will compare it with no local one. `seen` is their vector."""
    rivals = [file_id]
    for location in (await theirs.file(file_id)).locations:
        rivals += await own.files_at(location)
    return all([await is_replaced(own, seen, rival) for rival in rivals])


class AbandoningCapture(LocalCapture):
    """A capture that only abandons versions. Both of its checkpoints are the captured one."""

    async def abandon(
        self, versions: Collection[AwaitedVersion], before: SharedState, merger: StateMerger
    ) -> None:
        """Replace those of the versions that the shared state still has."""
        for file_id, version in sorted(versions):
            file = await before.find(file_id)
            if file is None or file.version != version:
                continue
            if binding := await self._bindings.of_file(file_id):
                if binding.version != version:
                    replacing = binding._replace(version=version, dataver=_WRITTEN)
                    await self._bindings.replace(binding, replacing)
                    self._suspect(binding.ino, ())
            else:
                await self._remove(file_id, version, merger)
            for parent, name in file.locations:
                await self._keep_displaced(await self._bindings.ino_of(parent), name, before)
        await self.run(before, merger)

    async def _remove(self, file_id: FileId, version: ContentVersion, merger: StateMerger) -> None:
        family = await merger.state.family(file_id)
        joined = JoinedFamily.of(family)
        del joined.versions[version]
        del joined.facts[file_id[FAMILY_SIZE:]]
        self._actor.new_dot()  # The vector then shows which sites know of the deletion.
        await merger.add(file_id[:FAMILY_SIZE], joined, family, family, merger.state.content)

    async def _keep_displaced(self, parent: int, name: bytes, before: SharedState) -> None:
        """Keep the deleted file whose name an abandoned one was to take."""
        entry = await self._trees.run(lambda: self._namespace.find(self._txn, parent, name))
        binding = entry and await self._bindings.of_inode(entry[1])
        if binding and binding.version and await before.find(binding.file_id) is None:
            await self._bindings.replace(binding, None)
            self._suspect(binding.ino, binding.names)
