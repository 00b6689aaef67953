"""Versions that the shared state has before their chunks, at a site that is short of space.

Such an *awaited* version is merged like any other, so the version vector keeps its meaning. The
volume shows the previous version until the chunks are here, and a local write meanwhile is
concurrent. No merge reads or discards an awaited version. `exposure.py` keeps the previous one
private.

A site passes such a version on as it has it, so its peers await it too, and get all other changes.

A version is never given up, because no site can know that its chunks exist nowhere. While no linked
site has them, the version and the files that wait for it are *stalled*. That changes only what the
site reports, so a wrong guess destroys nothing.
"""

from collections.abc import Awaitable, Callable, Set
from dataclasses import dataclass, field

from dfs.base.ids import ROOT_INO
from dfs.client.volumes.site_names import parse_conflict
from dfs.geo.merge.bindings import BindingTable
from dfs.geo.merge.records import ContentVersion, FileId, VersionVector
from dfs.geo.merge.state import SharedState
from dfs.volume.items import DIR

AwaitedVersion = tuple[FileId, ContentVersion]
WaitCheck = Callable[[FileId], Awaitable[bool]]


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

    paths: list[bytes] = field(default_factory=list)  # of those that the volume shows
    hidden: set[FileId] = field(default_factory=set)  # of which the volume shows no version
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
            if binding and binding.kind != DIR:
                parent, name = binding.names[0]
                above = await bindings.path_to(parent)
                names = [each.names[0][1] for each in above if each.ino != ROOT_INO]
                stalled.paths.append(b"/".join([b"", *names, name]))
            elif file and not binding:
                stalled.hidden_conflicts += sum(bool(parse_conflict(n)) for _, n in file.locations)
                if file_id in unsupplied:
                    stalled.hidden.add(file_id)
    return stalled
