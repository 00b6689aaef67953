"""The use of access keys, which a rotation must not revoke unnoticed.

Only gateways see the requests of an access key. They record the latest use of each key in the KV
entry `access-key-use/ID`, as (time in ns, address).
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

RECORD_INTERVAL = 60.0  # seconds between a gateway's writes for one key
# Seconds after its last use for which a key is in use. Unlike a mount, an HTTP client is silent
# between its jobs.
QUIET_TIME = 300.0


class _KeyUse(NamedTuple):
    key: AccessKey
    peer: str
    time: float  # trio's


class KeyUseRecorder:
    """Records the uses that one gateway sees, without delaying its requests.

    The first use of a key is written at once, and later ones once per `RECORD_INTERVAL`.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._kv = KV(cluster, space=CLUSTER_SPACE)
        self._store = AccessKeyStore(cluster)
        self._unrecorded: dict[str, _KeyUse] = {}  # the latest, by key ID
        self._resting: dict[str, float] = {}  # key ID -> trio's time until which no write follows
        self._noted = trio.Event()

    def note(self, key: AccessKey, peer: str) -> None:
        """Note an authenticated request."""
        self._unrecorded[key.id] = _KeyUse(key, peer, trio.current_time())
        if key.id not in self._resting:
            self._noted.set()

    async def run(self) -> None:
        """Write the noted uses, until cancelled."""
        while True:
            self._noted = trio.Event()
            now = trio.current_time()
            self._resting = {key_id: end for key_id, end in self._resting.items() if end > now}
            for key_id in sorted(self._unrecorded.keys() - self._resting.keys()):
                use = self._unrecorded.pop(key_id)
                self._resting[key_id] = trio.current_time() + RECORD_INTERVAL
                try:
                    await self._record(use)
                except DfsError as e:
                    log.warning("cannot record the use of access key %s yet: %s", key_id, e)
                    if use.time > now - QUIET_TIME:
                        self._unrecorded.setdefault(key_id, use)
            with trio.move_on_at(min(self._resting.values(), default=inf)):
                await self._noted.wait()

    async def _record(self, use: _KeyUse) -> None:
        if await self._store.find(use.key.id) is None:  # Nothing would delete its entry again.
            return
        entry = await self._kv.get(USE_PREFIX + use.key.id.encode())
        age = int((trio.current_time() - use.time) * 10**9)
        used = await cluster_now(self._cluster) - age, use.peer
        latest = max([used, *map(unpack, entry.values)])  # Another gateway's may be later.
        await self._kv.put(entry.key, pack(latest), context=entry.context)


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
