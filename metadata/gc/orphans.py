"""Purges orphans, the deleted files that dead clients had open, in volumes without a writer.

In other volumes, the writing clients purge them (`dfs.client.data.orphans`).
"""

from collections.abc import Sequence
from itertools import islice

import trio

from dfs.client.connect import Cluster
from dfs.client.data.quotas.quota import Quota
from dfs.client.posix.namespace import Namespace
from dfs.client.registry import VolumeInfo
from dfs.client.session.session import Session, open_session
from dfs.volume import items
from dfs.volume.records.session_kinds import WorkerName
from dfs.volume.trees import tree
from dfs.volume.trees.node import Missing
from dfs.volume.trees.nodecache import NodeCache
from dfs.volume.view import Txn

GROUP = items.group(items.ADMIN_INO, items.ORPHAN)
TIMEOUT = 10.0  # seconds
BATCH_SIZE = 200  # in one transaction
MAX_ORPHANS = 20_000  # of one volume in one cycle


async def left_in(cluster: Cluster, root: bytes) -> list[int]:
    """Inodes of the first `MAX_ORPHANS` orphans in a tree."""
    nodes = NodeCache()
    while True:
        try:
            found = tree.scan(nodes.get, root, GROUP, items.group_end(GROUP))
            return [items.suffix_u64(key) for key, _ in islice(found, MAX_ORPHANS)]
        except Missing as e:
            nodes.add(await cluster.blobs.get_many(e.hashes, timeout=TIMEOUT))


async def purge(cluster: Cluster, info: VolumeInfo, inos: list[int]) -> int:
    """Remove those of the orphans that no session has open, and return their number."""
    purged = 0
    async with open_session(
        cluster, info.volume_id, name=WorkerName.COLLECTOR, deadline=TIMEOUT
    ) as session:
        namespace = Namespace(session.params["salt"], quota=Quota(session.params, session))
        free = await _free(session, inos)
        while free:
            part, free = free[:BATCH_SIZE], free[BATCH_SIZE:]

            def remove(txn: Txn, part: Sequence[int] = part) -> int:
                return sum([namespace.purge(txn, ino) for ino in part])

            purged += await session.transact(remove)
    return purged


async def _free(session: Session, inos: list[int]) -> list[int]:
    """The orphans that are known not to be open."""
    if not session.has_peers:
        # An older program may have them open, or a client that is about to return.
        return inos if session.is_only_writer and await session.is_last_client() else []
    seq = session.view.seq
    give_up = trio.current_time() + TIMEOUT
    while trio.current_time() < give_up:
        held = await session.query_open_orphans(seq)
        if held is None or (held.caught_up and not held.all_writers_report):
            break
        if held.caught_up:
            return [ino for ino in inos if held.allows_deleting(ino)]
        await trio.sleep(1)
    return []
