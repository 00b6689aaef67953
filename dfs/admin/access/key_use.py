"""The use of access keys that the end of a planned rotation would revoke.

Only gateways see the requests of an access key. While a user's rotation is unfinished, they record
each use of the user's older keys in the KV entry `access-key-use/ID`, as (time in ns, address).
"""

import logging
from math import inf

import trio

from dfs.auth.access_keys import USE_PREFIX, AccessKey
from dfs.auth.grants import Grants
from dfs.base.codec import pack, unpack
from dfs.base.ids import CLUSTER_SPACE
from dfs.client.cluster.agreed_time import cluster_now
from dfs.client.connect import Cluster
from dfs.client.kv import KV
from dfs.errors import DfsError

log = logging.getLogger(__name__)

RECORD_INTERVAL = 10.0  # seconds between a gateway's writes for one key
# Seconds after its last use for which a key is in use. Unlike a mount, an HTTP client is silent
# between its jobs.
QUIET_TIME = 300.0


class KeyUseRecorder:
    """Records the uses that one gateway sees, without delaying its requests."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._unrecorded: dict[str, str] = {}  # key ID -> the client's address
        self._noted = trio.Event()

    def note(self, key: AccessKey, grants: Grants, peer: str) -> None:
        """Note an authenticated request."""
        if grants.rotating and key.credential != grants.successor:
            self._unrecorded[key.id] = peer
            self._noted.set()

    async def run(self) -> None:
        """Write the noted uses, until cancelled."""
        kv = KV(self._cluster, space=CLUSTER_SPACE)
        while True:
            await self._noted.wait()
            self._noted = trio.Event()
            for key_id, peer in [*self._unrecorded.items()]:
                try:
                    entry = await kv.get(USE_PREFIX + key_id.encode())
                    value = pack((await cluster_now(self._cluster), peer))
                    await kv.put(entry.key, value, context=entry.context)
                except DfsError as e:
                    log.warning("cannot record the use of access key %s yet: %s", key_id, e)
                    self._noted.set()
                else:
                    del self._unrecorded[key_id]
            await trio.sleep(RECORD_INTERVAL)


async def keys_in_use(cluster: Cluster, keys: list[AccessKey], timeout: float) -> set[str]:
    """Describe those of the keys that were used in the last `QUIET_TIME` seconds."""
    kv = KV(cluster, space=CLUSTER_SPACE, timeout=timeout)
    found = set()
    for key in keys:
        uses = [unpack(value) for value in (await kv.get(USE_PREFIX + key.id.encode())).values]
        used_at, peer, *_ = max(uses, default=(-inf, ""))
        if uses and await cluster_now(cluster) - used_at < QUIET_TIME * 10**9:
            found.add(f"access key {key.id} from {peer.rpartition(':')[0] or peer}")
    return found
