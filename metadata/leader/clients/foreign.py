"""Session IDs that are safe for volumes received from another cluster.

A session's inode numbers begin with its ID, which is unique only within a cluster. A received
volume (`dfs.client.backup`) keeps the sender's inode numbers, so a local session with the same ID
would overwrite files. The same holds after a rollback, whose target may have been received.

An ID is therefore used only if no inode in the tree begins with it. The journal need not be
searched: a volume is received by an exclusive session, which ends after a checkpoint.
"""

import trio

from dfs.base.ids import SessionId, first_ino
from dfs.metadata.leader.clients.sessionids import SessionIds
from dfs.metadata.leader.replica import VolumeReplica
from dfs.rpc.blobs import BlobClient
from dfs.volume.entries import FOREIGN, TIMELINE
from dfs.volume.trees import tree
from dfs.volume.trees.node import Missing
from dfs.volume.trees.nodecache import NodeCache

CACHE_BYTES = 4 << 20
TIMEOUT = 5.0  # seconds to fetch nodes


class UnusedSessionIds:
    """Mints session IDs whose inode numbers are unused in a given volume."""

    def __init__(self, sids: SessionIds, blobs: BlobClient) -> None:
        self._sids = sids
        self._blobs = blobs
        self._nodes = NodeCache(CACHE_BYTES, pack=False)

    async def mint(self, replica: VolumeReplica) -> SessionId:
        """Return a new ID for a session of this volume; raises what `SessionIds.mint` raises.

        There is no await between the last check of the tree and the return.
        """
        while True:
            sid = await self._sids.mint()
            if await self._is_free(replica, sid):
                return sid
            await trio.lowlevel.checkpoint()  # thousands of IDs may be in use

    async def _is_free(self, replica: VolumeReplica, sid: SessionId) -> bool:
        start, end = (first_ino(one).to_bytes(8, "big") for one in (sid, SessionId(sid + 1)))
        while True:
            core = replica.current_term().core
            if not (core.params.get(FOREIGN) or core.params.get(TIMELINE)):
                return True
            try:
                return next(tree.scan(self._nodes.get, core.root, start, end, 1), None) is None
            except Missing as e:
                self._nodes.add(await self._blobs.get_many(e.hashes, timeout=TIMEOUT))
