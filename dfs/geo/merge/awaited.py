"""Versions that the shared state has before their chunks, at a site that is short of space.

Such an *awaited* version is merged like any other, so the version vector keeps its meaning. The
volume shows the previous version until the chunks are here, and a local write meanwhile is
concurrent. No merge reads or discards an awaited version. A directory around the previous one
gains no search bits for its group or others, but a change of its owner or ACL is applied.

A site passes such a version on as it has it, so its peers await it too, and get all other changes.

A version is never given up, because no site can know that its chunks exist nowhere. While no linked
site has them, the version and the files that wait for it are *stalled*. That changes only what the
site reports, so a wrong guess destroys nothing.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Set
from dataclasses import dataclass, field

from dfs.base.codec import unpack
from dfs.base.ids import ROOT_INO
from dfs.client.volumes.site_names import parse_conflict
from dfs.geo.merge.bindings import BindingTable, InodeBinding
from dfs.geo.merge.records import MODE, ROOT_ID, ContentVersion, FileId, VersionVector
from dfs.geo.merge.state import SharedState
from dfs.volume.items import DIR

AwaitedVersion = tuple[FileId, ContentVersion]
WaitCheck = Callable[[FileId], Awaitable[bool]]
_SEARCH = 0o011  # the mode bits that let a directory's group and others reach its files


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


@dataclass(slots=True)
class StalledFiles:
    """The files whose update needs chunks that no linked site has."""

    excused: set[FileId] = field(default_factory=set)  # They keep no offer from arriving.
    paths: list[bytes] = field(default_factory=list)  # of those that the volume shows
    hidden_conflicts: int = 0  # conflict names of those that it does not show


async def find_stalled(
    state: SharedState,
    bindings: BindingTable,
    unsupplied: Set[FileId],
    must_wait: WaitCheck,
) -> StalledFiles:
    """Find the pending files that `must_wait` for the versions of the `unsupplied` ones."""
    stalled = StalledFiles()
    async for family_id in bindings.each_pending():
        files = {family_id + copy: f for copy, f in (await state.family(family_id)).members.items()}
        bound = {binding.file_id: binding for binding in await bindings.of_family(family_id)}
        for file_id in files.keys() | bound.keys():
            if not await must_wait(file_id):
                continue
            file, binding = files.get(file_id), bound.get(file_id)
            # A write whose data is here has not arrived until the volume shows it.
            if not file or file_id in unsupplied or file.version == (binding and binding.version):
                stalled.excused.add(file_id)
            if binding and binding.kind != DIR:
                parent, name = binding.names[0]
                above = await _ancestors(bindings, parent)
                names = [each.names[0][1] for each in above if each.ino != ROOT_INO]
                stalled.paths.append(b"/".join([b"", *names, name]))
                for directory in above:
                    if await state.find(directory.file_id) is None:  # It goes once it is empty.
                        stalled.excused.add(directory.file_id)
            elif file and not binding:
                stalled.hidden_conflicts += sum(bool(parse_conflict(n)) for _, n in file.locations)
    return stalled


async def opening_directories(
    state: SharedState,
    bindings: BindingTable,
    mode_of: Callable[[int], Awaitable[int]],
    must_wait: WaitCheck,
) -> AsyncIterator[FileId]:
    """Yield the directories whose new mode or place would expose a file that `must_wait`.

    An update that also shuts users out is not among them, because new files may rely on it.
    """
    async for family_id in bindings.each_pending():
        for binding in await bindings.of_family(family_id):
            if binding.kind == DIR or not await must_wait(binding.file_id):
                continue
            for parent in sorted({parent for parent, _ in binding.names}):
                now = _SEARCH
                for directory in await _ancestors(bindings, parent):
                    now &= await mode_of(directory.ino)
                    then = await _shared_search_bits(state, directory.file_id)
                    if then != now and then & now == now:
                        yield directory.file_id


async def _shared_search_bits(state: SharedState, directory: FileId) -> int:
    """The bits of `_SEARCH` that a directory and all its ancestors have in the shared state."""
    bits = _SEARCH
    while file := await state.find(directory):
        bits &= unpack(mode)[0] if (mode := file.value(MODE)) else _SEARCH
        if directory == ROOT_ID:
            break
        directory, _ = file.locations[0]
    return bits if directory == ROOT_ID else 0


async def _ancestors(bindings: BindingTable, directory: int) -> list[InodeBinding]:
    """The directories from the root down to this one."""
    found: list[InodeBinding] = []
    while binding := await bindings.of_inode(directory):
        found.insert(0, binding)
        if directory == ROOT_INO:
            break
        directory, _ = binding.names[0]
    return found
