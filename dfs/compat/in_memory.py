"""COMPAT(0.3): functions with lists and sets, whose successors use temporary files."""

from collections.abc import Container

from dfs.cli.common.location import VolumeLocation
from dfs.cli.common.lookup import expand_locations
from dfs.client.connect import Cluster
from dfs.client.filesystem import FileSystem
from dfs.client.history.tree_walk import ItemPage
from dfs.geo.conflicts import FileConflict, find_conflicts
from dfs.geo.merge.bindings import BindingTable
from dfs.geo.merge.receipts import receipts_between
from dfs.geo.merge.settle import settle_families
from dfs.geo.merge.state import SharedState
from dfs.geo.trees import TreeDraft
from dfs.system.scratch import Scratch, ScratchSet
from dfs.volume import items

Links = dict[int, set[tuple[int, bytes]]]  # inode -> its (directory, name) pairs


async def expand_location(fs: FileSystem, place: VolumeLocation) -> list[VolumeLocation]:
    """See `expand_locations`."""
    return list(await expand_locations(fs, place))


async def list_conflicts(cluster: Cluster, volume_id: bytes, timeout: float) -> list[FileConflict]:
    """See `find_conflicts`."""
    return list(await find_conflicts(cluster, volume_id, timeout))


async def new_receipts(old: TreeDraft, new: TreeDraft) -> list[int]:
    """See `receipts_between`."""
    return list(await receipts_between(old, new))


async def settle(state: SharedState, bindings: BindingTable, changed: set[bytes]) -> None:
    """Like `settle_families`, but `changed` stays as it is."""
    families = ScratchSet[bytes](Scratch())
    families.update(changed)
    await settle_families(state, bindings, families)


def note_links(page: ItemPage, inodes: Container[int], links: Links) -> None:
    """Add the names of these inodes, and of all directories, to `links`."""
    for key, value in page:
        parent, kind, _ = items.split_key(key)
        if parent != items.ADMIN_INO and kind == items.ENTRY:
            for name, ino, what in items.decode_entries(value):
                if what == items.DIR or ino in inodes:
                    links.setdefault(ino, set()).add((parent, name))
