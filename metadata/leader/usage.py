"""Reads a volume's usage and limits at its leader, without a session.

The leader keeps no view of the volume. It reads the items from the last checkpoint's tree,
applies the later entries, and caches the result.
"""

from weakref import WeakKeyDictionary

import trio

from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.deletion import deleted
from dfs.metadata.leader.replica import READ_BYTES, VolumeReplica
from dfs.metadata.leader.term import OwnershipLost
from dfs.rpc.blobs import BlobClient
from dfs.volume import effects, items
from dfs.volume.records.entry_types import effects_in, unpack_entry
from dfs.volume.trees import tree
from dfs.volume.trees.node import Missing
from dfs.volume.trees.nodecache import NodeCache
from dfs.wire.methods.volume_rpc import UsageReply

KEYS = (items.USAGE_KEY, items.QUOTA_KEY, items.COPIES_KEY, items.DIRECTORY_QUOTAS_KEY)
CACHE_BYTES = 1 << 20
TIMEOUT = 10.0  # seconds to fetch tree nodes
# Seconds for the lease holder to commit its changes, which it buffers for half a second. Waiting is
# cheaper than a recall, which would slow the holder down for longer.
WRITE_BACK = 0.6


class _Items:
    """The values of `KEYS` at entry `seq`: a target for `effects.apply` that ignores other keys."""

    def __init__(self, checkpoint: tuple[int, bytes], values: list[bytes | None]) -> None:
        self.checkpoint = checkpoint  # (covered, root) that the values were first read from
        self.seq = checkpoint[0]
        self.values = dict(zip(KEYS, values, strict=True))

    def get(self, key: bytes) -> bytes | None:
        return self.values.get(key)

    def put(self, key: bytes, value: bytes | None) -> None:
        if key in self.values:
            self.values[key] = value

    def delete_range(self, start: bytes, end: bytes) -> None:
        for key in KEYS:
            if start <= key < end:
                self.values[key] = None


class UsageReader:
    """Answers `vol.usage` for the volumes that have a replica on this node."""

    def __init__(self, blobs: BlobClient) -> None:
        self._blobs = blobs
        self._nodes = NodeCache(CACHE_BYTES, pack=False)
        self._known: WeakKeyDictionary[LeaderCore, _Items] = WeakKeyDictionary()

    async def read(self, replica: VolumeReplica) -> UsageReply:
        """Return the reply, which reflects all commits before the call.

        Raises `OwnershipLost`, `NoQuorum`, `VolumeDeleted`, and `NotFound` for a lost tree node.
        """
        term = replica.current_term()
        core = term.core
        if core.leases.writers:
            await trio.sleep(WRITE_BACK)
        await term.confirm_leadership()
        found = await self._read(replica, core)
        if term.ended:
            raise OwnershipLost(f"volume {replica.volume.hex()} has another leader")
        return found

    async def read_local(self, replica: VolumeReplica) -> UsageReply:
        """Like `read`, but as of the locally chosen entries. It needs no leader."""
        return await self._read(replica, await replica.local_core())

    async def _read(self, replica: VolumeReplica, core: LeaderCore) -> UsageReply:
        wanted = core.seq
        while core.deletion is None:
            known = self._known.get(core)
            if known is None or known.checkpoint != (core.covered, core.root):
                await self._begin(core)
            elif known.seq < wanted:
                if known.seq < replica.journal.base:  # `core` no longer follows the journal
                    raise OwnershipLost(f"volume {replica.volume.hex()} has another leader")
                for seq, entry in replica.journal.entries(known.seq, READ_BYTES):
                    effects.apply(known, effects_in(unpack_entry(entry)))
                    known.seq = seq
                await trio.lowlevel.checkpoint()
            else:
                return UsageReply(
                    usage=known.values[items.USAGE_KEY],
                    quota=known.values[items.QUOTA_KEY],
                    copies=known.values[items.COPIES_KEY],
                    quota_bytes=core.params.get("quota_bytes", 0),
                    quota_inodes=core.params.get("quota_inodes", 0),
                    directory_quotas=known.values[items.DIRECTORY_QUOTAS_KEY] or None,
                )
        raise deleted(core.params, core.deletion)

    async def _begin(self, core: LeaderCore) -> None:
        """Read the items from the newest tree, or fetch the next missing tree node."""
        try:
            values = [tree.get(self._nodes.get, core.root, key) for key in KEYS]
        except Missing as e:
            self._nodes.add(await self._blobs.get_many(e.hashes[:1], timeout=TIMEOUT))
        else:
            self._known[core] = _Items((core.covered, core.root), values)
