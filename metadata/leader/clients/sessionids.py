"""Session IDs, which are unique in the cluster without coordination.

An ID consists of the node's number and a counter in the node's store.
"""

import trio

from dfs.base.codec import pack, unpack
from dfs.base.ids import SESSION_BITS, NodeNumber, SessionId, session_id
from dfs.errors import Corrupt, DfsError, InvalidArgument
from dfs.metadata.store.engine import Store

COUNTER_KEY = b"s/sid"  # in the node's store: (version, first counter of the next block)
COUNTER_BLOCK = 1024
MAX_SESSION_IDS = 1 << SESSION_BITS


class SessionIds:
    """Mints session IDs that this node has never used, even across crashes.

    Counters are reserved durably, a block at a time. A crash discards the rest of the block.
    """

    def __init__(self, store: Store, number: NodeNumber) -> None:
        self._store = store
        self._number = number
        self._next = 0
        self._end = 0
        self._reserving = trio.Lock()

    async def mint(self) -> SessionId:
        """A new ID; raises what the store raises, and `InvalidArgument` when all are used."""
        while self._next >= self._end:
            async with self._reserving:
                if self._next >= self._end:
                    await self._reserve()
        counter = self._next
        self._next += 1
        return session_id(self._number, counter)

    def reserved(self) -> int:
        """The first counter that this node has not reserved yet."""
        stored = self._store.get(COUNTER_KEY)
        try:
            return 1 if stored is None else int(unpack(stored)[1])
        except (DfsError, TypeError, IndexError) as e:
            raise Corrupt(f"the session counter of this node is unreadable: {stored!r}") from e

    async def _reserve(self) -> None:
        """Make the next block durable, then use it."""
        start = self.reserved()
        end = start + COUNTER_BLOCK
        if end > MAX_SESSION_IDS:
            raise InvalidArgument(  # Clients of every release report this class without retrying.
                f"node {self._number} has used {start:,} session IDs, which is the limit for one"
                " node: stop it so that another node takes over, and replace it with a new node"
            )
        await self._store.batch([(COUNTER_KEY, pack((1, end)))], essential=True)
        self._next = start
        self._end = end
