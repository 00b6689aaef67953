"""The use of access keys that the end of a planned rotation would revoke.

Only gateways see the requests of an access key. While a user's rotation is unfinished, they record
the latest use of each older key in the KV entry `access-key-use/ID`, as (time in ns, address).
"""

import logging
from math import inf
from typing import NamedTuple

import trio

from dfs.admin.access.access_keys import AccessKeyStore
from dfs.auth.access_keys import USE_PREFIX, AccessKey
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


class _KeyUse(NamedTuple):
    key: AccessKey
    peer: str
    time: float  # trio's


class KeyUseRecorder:
    """Records the uses that one gateway sees, without delaying its requests.

    The grants that admit a request may be older than a rotation. The recorder therefore remembers
    each use for `QUIET_TIME`, and reads the grants of its user itself.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._kv = KV(cluster, space=CLUSTER_SPACE)
        self._store = AccessKeyStore(cluster)
        self._unrecorded: dict[str, _KeyUse] = {}  # the latest, by key ID
        self._noted = trio.Event()

    def note(self, key: AccessKey, peer: str) -> None:
        """Note an authenticated request."""
        self._unrecorded[key.id] = _KeyUse(key, peer, trio.current_time())
        self._noted.set()

    async def run(self) -> None:
        """Write the noted uses of outdated keys, until cancelled."""
        while True:
            if not self._unrecorded:
                self._noted = trio.Event()
                await self._noted.wait()
            oldest = trio.current_time() - QUIET_TIME
            self._unrecorded = {i: use for i, use in self._unrecorded.items() if use.time > oldest}
            for user in sorted({use.key.user for use in self._unrecorded.values()}):
                try:
                    await self._record_if_rotating(user)
                except DfsError as e:
                    log.warning("cannot record the use of the access keys of %s yet: %s", user, e)
            await trio.sleep(RECORD_INTERVAL)

    async def _record_if_rotating(self, user: str) -> None:
        grants = await self._store.grants(user)
        if grants is None or not grants.rotating:
            return
        for use in [*self._unrecorded.values()]:
            key = use.key
            if key.user == user and key.credential != grants.successor:
                entry = await self._kv.get(USE_PREFIX + key.id.encode())
                age = int((trio.current_time() - use.time) * 10**9)
                used = await cluster_now(self._cluster) - age, use.peer
                latest = max([used, *map(unpack, entry.values)])  # Another gateway's may be later.
                await self._kv.put(entry.key, pack(latest), context=entry.context)
                if self._unrecorded.get(key.id) is use:
                    del self._unrecorded[key.id]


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
