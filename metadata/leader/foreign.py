"""Session ids for volumes that came from another cluster.

A session gives out inode numbers that begin with its id, and ids are unique in a cluster.  But a
volume that was received (`dfs/client/backup`) keeps the numbers of the cluster that sent it, where
other sessions had the same ids.  A session that got such an id would make files over others.

So an id is used only if the volume's tree has no inode that begins with it.  Nothing else can have
one: what came from elsewhere came by a session that excluded all others, and was folded into the
tree before that ended.  A volume that was rolled to another state may have got that from elsewhere.
"""

import trio

from dfs.base.ids import SessionId, first_ino
from dfs.metadata.leader.replica import VolumeReplica
from dfs.metadata.leader.sessionids import SessionIds
from dfs.rpc.blobs import BlobClient
from dfs.volume import tree
from dfs.volume.entries import FOREIGN, TIMELINE
from dfs.volume.node import Missing
from dfs.volume.nodecache import NodeCache

CACHE_BYTES = 4 << 20
TIMEOUT = 5.0  # seconds to fetch nodes


class UnusedSessionIds:
    """Mints session ids whose inode numbers a volume does not have."""

    def __init__(self, sids: SessionIds, blobs: BlobClient) -> None:
        """Mint from `sids`."""
        self._sids = sids
        self._blobs = blobs
        self._nodes = NodeCache(CACHE_BYTES, pack=False)

    async def mint(self, home: VolumeReplica) -> SessionId:
        """A new id for a session at this volume; raises what `SessionIds.mint` raises.

        Nothing is waited for between the last look at the tree and the return.
        """
        while True:
            sid = await self._sids.mint()
            if await self._is_free(home, sid):
                return sid
            await trio.lowlevel.checkpoint()  # there may be thousands of them

    async def _is_free(self, home: VolumeReplica, sid: SessionId) -> bool:
        start, end = (first_ino(one).to_bytes(8, "big") for one in (sid, sid + 1))
        while True:
            core = home.current_term().core
            if not (core.params.get(FOREIGN) or core.params.get(TIMELINE)):
                return True
            try:
                return next(tree.scan(self._nodes.get, core.root, start, end, 1), None) is None
            except Missing as e:
                self._nodes.add(await self._blobs.get_many(e.hashes, timeout=TIMEOUT))
