"""Gives a file a new version if its present one has a lost chunk that the volume no longer uses.

A rescue or a compaction makes no version, so the shared state still names the chunks from before.
If one of them is lost before another site has it, no site can fetch the shared state any more,
although all files are readable. A *renewal* captures such a file as if a program had written it.

A new version conflicts with the concurrent changes of other sites, and revives a file that they
have deleted. It is therefore made only if no linked site has the chunk, or may have replaced the
present version. A site that stays unreachable is left out if another one is waiting for the
version, because an outage of one site must not stop the others.
"""

from collections.abc import Collection, Mapping, Set
from typing import NamedTuple

from dfs.client.backup.sending import chunk_of
from dfs.geo.merge.records import FileId
from dfs.geo.merge.replica import CAPTURED, SiteReplica
from dfs.geo.trees import TreeDraft, TreeStore
from dfs.volume import items

PATIENCE = 300.0  # seconds after which an unreachable site counts as absent


class PeerDenial(NamedTuple):
    """The lost chunks that a peer has not supplied, and its `GeoReport.newest` after that."""

    chunks: Set[bytes]
    newest: Mapping[str, int]
    at: float  # in monotonic seconds


class SharedLosses(NamedTuple):
    """The lost chunks of shared files, and those of the volume."""

    by_file: Mapping[FileId, Set[bytes]]
    in_volume: Set[bytes]
    denials: Collection[PeerDenial]  # of each linked site that is not absent
    has_absent_sites: bool


async def renewable_inodes(
    store: TreeStore, replica: SiteReplica, losses: SharedLosses
) -> list[int]:
    """The inodes whose files need a renewal, after a capture."""
    state = replica.state
    seen = await state.vector()
    own = seen.by_site()
    unmerged = [
        denial.newest
        for denial in losses.denials
        if any(counter > own.get(site, 0) for site, counter in denial.newest.items())
    ]
    captured = store.open(store.root(CAPTURED))
    inos = []
    for file_id, lost in losses.by_file.items():
        file = await state.find(file_id)
        binding = await replica.bindings.of_file(file_id)
        if not binding or not file or not file.version or file.version != binding.version:
            continue  # An update is about to replace its content.
        actor, counter = file.version.dot
        _, author = seen[actor]
        if any(newest.get(author, 0) >= counter for newest in unmerged):
            continue
        is_wanted = any(denial.newest.get(author, 0) < counter for denial in losses.denials)
        if losses.has_absent_sites and not is_wanted:
            continue
        denied = {i for i in lost if all(i in denial.chunks for denial in losses.denials)}
        # The version may be later than the search. A damaged inode is left to the user.
        if await _uses_any(*state.content(file_id), denied):
            group = items.group(binding.ino, items.EXTENT)
            if not await _uses_any(captured, group, denied | losses.in_volume):
                inos.append(binding.ino)
    return inos


async def _uses_any(tree: TreeDraft, prefix: bytes, ids: Set[bytes]) -> bool:
    async for _, value in tree.scan(prefix):
        if (chunk := chunk_of(value)) and chunk[0] in ids:
            return True
    return False
