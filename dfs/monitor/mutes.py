"""Mutes of health checks, which all observers of a cluster share through one KV key.

The value is `(FORMAT, ((code, subject, until), ...))`. The subject "" stands for all subjects, and
`until` is a Unix time. Concurrent changes become siblings, whose mutes all apply.
"""

from collections.abc import Sequence

from dfs.base.codec import pack, unpack
from dfs.base.ids import CLUSTER_SPACE
from dfs.client.connect import Cluster
from dfs.client.kv import KV
from dfs.cluster import entry_keys
from dfs.errors import Corrupt, RemoteProtocolError
from dfs.monitor.health.codes import find_code

KEY = entry_keys.MUTED_CHECKS
FORMAT = 1
TIMEOUT = 20.0  # seconds
ALL = ""

Mutes = dict[tuple[str, str], float]  # (code, subject) -> Unix time at which the mute ends


def encode(mutes: Mutes) -> bytes:
    """Encode the value of the KV key."""
    return pack((FORMAT, tuple((*key, until) for key, until in sorted(mutes.items()))))


def decode(siblings: Sequence[bytes], now: float) -> Mutes:
    """Return the mutes that are in effect at `now`; raises `Corrupt`."""
    found: Mutes = {}
    try:
        for version, rows in map(unpack, siblings):
            if version != FORMAT:
                raise Corrupt(f"the list of muted checks has format {version}: upgrade dfs")
            for code, subject, until in rows:
                if until > found.get((code, subject), now):
                    found[code, subject] = until
    except (TypeError, ValueError, RemoteProtocolError) as e:
        raise Corrupt(f"the list of muted checks is damaged: {e}") from e
    return found


async def read_mutes(cluster: Cluster, *, timeout: float = TIMEOUT) -> Mutes:
    """Return the mutes that are in effect. Raises the errors of `KV.get`."""
    entry = await KV(cluster, space=CLUSTER_SPACE, timeout=timeout).get_or_stale(KEY)
    return decode(entry.values, cluster.clock.time_ns() / 1e9)


async def mute(
    cluster: Cluster,
    code: str,
    seconds: float,
    subjects: Sequence[str] = (),
    *,
    timeout: float = TIMEOUT,
) -> float:
    """Mute a code, or only its `subjects`, and return the Unix time at which that ends."""
    code = find_code(code).code
    kv = KV(cluster, space=CLUSTER_SPACE, timeout=timeout)
    entry = await kv.get(KEY)
    now = cluster.clock.time_ns() / 1e9
    new = {(code, subject): now + seconds for subject in subjects or (ALL,)}
    await kv.put(KEY, encode(decode(entry.values, now) | new), context=entry.context)
    return now + seconds


async def unmute(cluster: Cluster, code: str, *, timeout: float = TIMEOUT) -> bool:
    """End all mutes of a code, and return whether there were any."""
    code = find_code(code).code
    kv = KV(cluster, space=CLUSTER_SPACE, timeout=timeout)
    entry = await kv.get(KEY)
    before = decode(entry.values, cluster.clock.time_ns() / 1e9)
    after = {key: until for key, until in before.items() if key[0] != code}
    await kv.put(KEY, encode(after), context=entry.context)
    return after != before
