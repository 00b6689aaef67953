"""Detects volumes that grow past their quota, regardless of what their clients count.

README.md has the rules. For a volume over its quota, the database notes its size when that was
first seen, or a negative number once the volume is closed to users.

A volume is charged for the bytes in its extents, or for its items beyond `PER_INODE` if those are
more. Chunks with a higher replication factor than the volume's count proportionally more. A stripe
counts as (k+m)/k replicas, and the factor of an erasure-coded volume is that of its small chunks.
File sizes serve only to correct `USAGE`, because holes are free.

Each of a volume's `_LIMITS` has its own *note*, a named integer in `RefCounts`, which is 0 while
the volume is within that limit. A *closed* volume accepts no new items from users. A *family* is a
volume and its clones, and is identified by their `salt`.
"""

import logging
from collections import Counter
from collections.abc import Mapping, Sequence

import trio

from dfs.auth.grants import PREFIX, merge_siblings
from dfs.base.ids import CLUSTER_SPACE, replicas_in
from dfs.client.connect import Cluster
from dfs.client.kv import KV
from dfs.client.posix.limits import limits_of
from dfs.client.registry import VolumeInfo
from dfs.client.session.session import open_session
from dfs.cluster.map import METADATA
from dfs.env import Priority
from dfs.errors import DfsError
from dfs.metadata.gc.budget import PhaseBudget, unlimited
from dfs.metadata.gc.refcounts import OVER, RELEASE, RefCounts
from dfs.metadata.gc.sizes import Size, measure
from dfs.rpc import calls
from dfs.volume import items
from dfs.volume.effects import ADD, INT_MIN
from dfs.volume.records.session_kinds import WorkerName
from dfs.volume.trees import tree
from dfs.volume.trees.node import Missing
from dfs.volume.trees.nodecache import NodeCache
from dfs.volume.view import Txn
from dfs.wire.methods import volume_rpc

log = logging.getLogger(__name__)

BYTES, INODES = 1 << 30, 1 << 16  # by which a volume may grow after it was seen over its quota
PER_INODE = 1 << 10  # bytes of names and attributes that are not counted
CHUNKS = 2  # times its quota that the chunks of one state may take
TIMEOUT = 10.0  # seconds
MIN_FETCHES = 16  # for each volume, even after the time limit; more than the height of any tree


class _OutOfTime(Exception):
    """The measurement of a tree continues in the next cycle, from the cached sizes."""


async def writable(cluster: Cluster) -> set[bytes]:
    """Volumes that some user may write; raises `NoQuorum` and the like."""
    found: set[bytes] = set()
    async for entry in KV(cluster, space=CLUSTER_SPACE, timeout=TIMEOUT).scan(PREFIX):
        grants = merge_siblings(entry.values)
        if grants is not None and not grants.admin:
            found.update(volume for volume, (_, writes) in grants.volumes.items() if writes)
    return found


class QuotaEnforcer:
    """Checks the quotas of all user-writable volumes in one GC cycle."""

    def __init__(
        self,
        cluster: Cluster,
        counts: RefCounts,
        volumes: Sequence[VolumeInfo],
        roots: Mapping[bytes, bytes],
        users: set[bytes],
    ) -> None:
        """`roots` maps all retained trees to their families; `users` are the writable volumes."""
        self._cluster = cluster
        self._counts = counts
        self._volumes = [info for info in volumes if info.volume_id in users]
        self._states = Counter(roots.values())  # family -> number of retained trees
        self._members = Counter(info.params.get("salt", b"") for info in volumes)  # by family
        self._chunks = counts.families()  # family -> bytes of its chunks
        # The bytes of these families still include removed trees, whose release is unfinished.
        self._overstated = set(counts.queued_roots(RELEASE).values())
        self.unfinished = False
        self.errors: list[str] = []

    async def check(
        self, heads: Mapping[bytes, bytes], budget: PhaseBudget | None = None
    ) -> dict[bytes, str]:
        """Check the trees `heads`, notify all nodes, and return {closed volume: reason}."""
        closed = {info.volume_id: _why(info) for info in self._volumes if self._is_closed(info)}
        for info in self._volumes:
            if root := heads.get(info.volume_id, b""):
                try:
                    await self._check_volume(info, root, budget or unlimited())
                except _OutOfTime:
                    self.unfinished = True
                except DfsError as e:
                    self.errors.append(f"the quota of volume {info.name}: {e}")
            if self._is_closed(info) and info.volume_id not in closed:
                closed[info.volume_id] = _why(info)
                await self._notify_nodes(closed)  # before a client gets the write lease again
            elif not self._is_closed(info):
                closed.pop(info.volume_id, None)
        await self._notify_nodes(closed)  # also nodes that have started since
        return closed

    async def _check_volume(self, info: VolumeInfo, root: bytes, budget: PhaseBudget) -> None:
        counts = self._counts
        name = f"{OVER}{info.volume_id.hex()}"
        # This note has the first bytes of the last root that was found within all limits.
        looked = f"{name} looked"
        tree_now = int.from_bytes(root[:7])
        if counts.note(looked) == tree_now:
            return
        quota, usage, asked = await self._read(
            root, items.QUOTA_KEY, items.USAGE_KEY, items.COPIES_KEY
        )
        limits = limits_of(info.params, quota)  # (bytes, inodes); 0 means no limit
        if not any(limits):
            for what in _LIMITS:
                self._update_note(f"{name} {what}", 0, 0, 0)
        else:
            was_closed = self._is_closed(info)
            usual = self._cluster.get_map().n  # the replication factor, unless `asked` sets one
            size = await self._measure(root, usual, budget)
            # Correct clients may replicate all data of an erasure-coded volume.
            stored = size.stored // ((asked and replicas_in(items.decode_copies(asked))) or usual)
            taken = max(stored, size.items - PER_INODE * size.inodes)
            self._update_note(f"{name} bytes", taken, limits[0], BYTES)
            self._update_note(f"{name} inodes", size.inodes, limits[1], INODES)
            family = info.params.get("salt", b"")
            if self._members[family] > 1:  # Clones share their chunks, so no limit applies.
                self._update_note(f"{name} chunks", 0, 0, 0)
            elif family not in self._overstated:
                chunk_limit = CHUNKS * limits[0] * self._states[family]
                self._update_note(f"{name} chunks", self._chunks.get(family, 0), chunk_limit, BYTES)
            recorded = (0, 0) if usage is None else items.decode_usage(usage)
            uncounted = size.files - recorded[0], size.inodes - recorded[1]
            if any(uncounted) or (self._is_closed(info) and not was_closed):
                log.warning(
                    "volume %s held (bytes, inodes) %s more than its usage record said",
                    info.name,
                    uncounted,
                )
                await self._correct(info, *uncounted)
        if not any(counts.note(f"{name} {what}") for what in _LIMITS):
            counts.put_note(looked, tree_now)

    def _is_closed(self, info: VolumeInfo) -> bool:
        name = f"{OVER}{info.volume_id.hex()}"
        return any(self._counts.note(f"{name} {what}") < 0 for what in _LIMITS)

    def _update_note(self, name: str, taken: int, limit: int, margin: int) -> None:
        """Note the size at which `limit` was first exceeded, and -1 after `margin` more."""
        counts = self._counts
        before = self._counts.note(name)
        if not limit or taken <= limit:
            if before:
                counts.put_note(name, 0)
        elif not before:
            counts.put_note(name, taken)
        elif before > 0 and taken > before + margin:
            counts.put_note(name, -1)

    async def _measure(self, root: bytes, copies: int, budget: PhaseBudget) -> Size:
        fetches = 0

        async def fetch(names: Sequence[bytes]) -> dict[bytes, bytes]:
            nonlocal fetches
            if fetches >= MIN_FETCHES and budget.spent:
                raise _OutOfTime
            fetches += 1
            budget.step()
            return await self._fetch(names)

        return await measure(self._counts, fetch, root, copies)

    async def _fetch(self, names: Sequence[bytes]) -> dict[bytes, bytes]:
        return await self._cluster.blobs.get_many(names, timeout=TIMEOUT)

    async def _read(self, root: bytes, *keys: bytes) -> list[bytes | None]:
        nodes = NodeCache()
        while True:
            try:
                return [tree.get(nodes.get, root, key) for key in keys]
            except Missing as e:
                nodes.add(await self._fetch(e.hashes))

    async def _correct(self, info: VolumeInfo, size: int, inodes: int) -> None:
        """Add a correction to a volume's usage record. This recalls the write lease.

        A difference stays correct when other sessions change the volume meanwhile.
        """
        changes = tuple(
            (field, ADD, max(more, INT_MIN))
            for field, more in ((items.F_USAGE_BYTES, size), (items.F_USAGE_INODES, inodes))
            if more
        )

        def add(txn: Txn) -> None:
            if txn.get(items.USAGE_KEY) is None:
                txn.put(items.USAGE_KEY, items.encode_usage(0, 0))
            txn.patch(items.USAGE_KEY, changes)

        async with open_session(
            self._cluster, info.volume_id, name=WorkerName.COLLECTOR, deadline=TIMEOUT
        ) as session:
            if changes:
                await session.transact(add)

    async def _notify_nodes(self, closed: Mapping[bytes, str]) -> None:
        current = self._cluster.get_map()

        async def notify(address: str) -> None:
            try:
                await calls.call(
                    self._cluster.rpc,
                    address,
                    volume_rpc.CLOSED,
                    volume_rpc.ClosedRequest(volumes=tuple(closed.items())),
                    timeout=TIMEOUT,
                    priority=Priority.BACKGROUND,
                )
            except DfsError as e:  # the next cycle repeats the call
                log.info("%s does not know which volumes are closed: %s", address, e)

        async with trio.open_nursery() as nursery:
            for node in current.nodes:
                if node.metadata_addr:
                    nursery.start_soon(notify, node.address(METADATA))


def _why(info: VolumeInfo) -> str:
    return (
        f"volume {info.name} is over its quota, but a client kept writing to it: delete data"
        " first, or ask an operator to raise the quota"
    )


_LIMITS = ("bytes", "inodes", "chunks")
