"""The part of the client that finds, lists and manages keyspaces.

The client learns a key's keyspace from the first refusal (`WrongKeyspace`), and repeats the call.
"""

import math
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, NoReturn

import trio

from dfs.base.formatting import printable
from dfs.client import kv
from dfs.client.connect import Cluster
from dfs.client.kv import KV, Options, as_bytes
from dfs.cluster.keyspaces import ACTIVE, DROPPING, SIBLINGS, STRICT, Keyspace, KeyspaceCatalog
from dfs.errors import Busy, InvalidArgument, KeyspaceChanged, VolumeDeleted, WrongKeyspace
from dfs.wire.methods.kv_rpc import KvRequestOptions

if TYPE_CHECKING:
    from dfs.client.keys.strict_volumes import StrictVolumes

STRICT_REFRESH = 2.0  # seconds for which a strict keyspace's defaults and time are cached
REDIRECTS = 5  # times that one call follows a change of keyspaces


class KeyspaceStatus(NamedTuple):
    """A keyspace and its usage, which is None while it is unknown.

    `used` is the bytes that count towards the quota. Outside strict keyspaces, both numbers are
    estimates. Deleted and expired keys do not count.
    """

    keyspace: Keyspace
    used: int | None
    entries: int | None


def refuse_quorum_options(keyspace: Keyspace, options: Options) -> None:
    """Raise `InvalidArgument` for the options that a strict keyspace would ignore."""
    if options.get("level") not in (None, "quorum") or options.keys() - {"level"}:
        raise InvalidArgument(
            f"keyspace {keyspace.name} is strict, and so always linearizable: omit the level"
            " and the quorum options"
        )


def dropped_meanwhile(prefix: bytes) -> KeyspaceChanged:
    """The error of a scan or a copy that has lost its keyspace."""
    return KeyspaceChanged(
        f"keyspace {printable(prefix.decode(errors='backslashreplace'))} was dropped meanwhile, so"
        " the result is incomplete: see `dfs kv list`, and start again"
    )


class KeyspaceClient(KV):
    """The base of `KeyStore`, which adds the operations on keys."""

    def __init__(
        self,
        cluster: Cluster,
        nursery: trio.Nursery,
        *,
        timeout: float = kv.TIMEOUT,
        zone: str = "",
    ) -> None:
        """`nursery` runs the sessions of strict keyspaces, until `close`."""
        super().__init__(cluster, timeout=timeout, zone=zone)
        self.cluster = cluster
        self.timeout = timeout
        self._nursery = nursery
        self._known = KeyspaceCatalog()
        self._volumes: StrictVolumes | None = None
        self._time_offset = 0  # us from the local monotonic clock to the cluster's time
        self._refreshed: dict[bytes, float] = {}  # ID of a strict keyspace -> when

    def close(self) -> None:
        """Let the sessions of strict keyspaces end."""
        if self._volumes is not None:
            self._volumes.close()

    # ------------------------------------------------------------------------------------ routing

    async def _routed[T](self, key: bytes, call: Callable[[Keyspace | None], Awaitable[T]]) -> T:
        for _ in range(REDIRECTS):
            try:
                return await call(self._known.find(key))
            except WrongKeyspace as e:
                if e.outcome_unknown and not e.details:  # Its keyspace was dropped meanwhile.
                    self._learn(key, [])
                    raise
                self._learn(key, [Keyspace.from_record(e.details)] if e.details else [])
            except VolumeDeleted:
                before = self._known.find(key)
                await self.find_keyspaces(key)
                if self._known.find(key) == before:
                    raise
        raise Busy(f"the keyspace of {key!r:.60} keeps changing: try again")

    def _placed_by(self, key: bytes) -> bytes:
        keyspace = self._known.find(key)
        return key if keyspace is None else keyspace.placed_by(key)

    def _default_level(self, options: KvRequestOptions) -> str:
        keyspace = self._known.by_id.get(options["keyspace"])
        return keyspace.level if keyspace else ""

    def is_known_group(self, prefix: bytes) -> bool:
        """Whether a prefix is within one group, by the keyspaces that earlier calls have met."""
        keyspace = self._known.find(prefix)
        return keyspace is not None and bool(keyspace.group_of(prefix))

    def _learn(self, prefix: bytes, found: list[Keyspace]) -> None:
        """Replace what is known about the keys with a prefix."""
        outdated = (prefix, *(keyspace.prefix for keyspace in found))
        kept = [k for k in self._known.by_id.values() if not any(map(k.overlaps, outdated))]
        self._known = KeyspaceCatalog((*kept, *found))

    async def _refuse(self, key: bytes, assumed: Keyspace | None, why: str) -> NoReturn:
        """Raise `InvalidArgument`, or `WrongKeyspace` if the key's keyspace is another one."""
        found = await self.keyspace_of(key)
        if found is not None and found.state != ACTIVE:
            try:  # This waits for a node that can serve the key, which names its keyspace.
                await self._read(key, {"level": "one"}, self._deadline())
            except WrongKeyspace as e:
                found = Keyspace.from_record(e.details)
            else:
                found = None
        if (found and found.id) != (assumed and assumed.id):
            raise WrongKeyspace("", *found.record() if found else ())
        where = f"keyspace {found.name} of the type {found.type}" if found else "no keyspace"
        raise InvalidArgument(f"{why}, but {key!r:.60} is in {where}: see `dfs kv create --help`")

    async def _current(self, keyspace: Keyspace, options: Options) -> Keyspace:
        """A strict keyspace with its recent settings. Raises `WrongKeyspace` if it is gone."""
        refuse_quorum_options(keyspace, options)
        now = self.cluster.clock.monotonic()
        if now < self._refreshed.get(keyspace.id, -math.inf) + STRICT_REFRESH:
            return keyspace
        found = [k for k in await self.find_keyspaces(keyspace.prefix) if k.id == keyspace.id]
        if not found or found[0].state == DROPPING:
            raise WrongKeyspace(f"keyspace {keyspace.name} was dropped")
        self._refreshed[keyspace.id] = now
        return found[0]

    def _strict(self) -> "StrictVolumes":
        if self._volumes is None:
            from dfs.client.keys.strict_volumes import StrictVolumes  # slow to import

            self._volumes = StrictVolumes(self.cluster, self._nursery, self.timeout, self.now)
        return self._volumes

    # ---------------------------------------------------------------------------------- keyspaces

    def now(self) -> int:
        """The time by which values expire, in microseconds, once a call has listed a keyspace."""
        return self._time_offset + int(self.cluster.clock.monotonic() * 1e6)

    async def _list(self, prefix: bytes) -> list[KeyspaceStatus]:
        listed, time = await self.list_keyspaces(prefix)
        if time:
            self._time_offset = time - int(self.cluster.clock.monotonic() * 1e6)
        found = [KeyspaceStatus(keyspace, *usage or (None, None)) for keyspace, usage in listed]
        # Only a node that regards a keyspace as active may send a client to its volume.
        self._learn(prefix, [k for k, *_ in found if k.state == ACTIVE])
        return found

    async def find_keyspaces(self, prefix: bytes = b"") -> list[Keyspace]:
        """The keyspaces that can have keys with this prefix, in any state, without their usage."""
        return [status.keyspace for status in await self._list(as_bytes(prefix, "prefix"))]

    async def require_keyspaces(self, keyspaces: Collection[Keyspace]) -> None:
        """Raise `KeyspaceChanged` if one of these was dropped, even if it has a successor."""
        if not keyspaces:
            return
        present = {k.id for k in await self.find_keyspaces() if k.state != DROPPING}
        for keyspace in sorted(keyspaces):
            if keyspace.id not in present:
                raise dropped_meanwhile(keyspace.prefix)

    async def keyspace_of(self, key: bytes) -> Keyspace | None:
        """The keyspace of a key, or None if it is a plain key."""
        return KeyspaceCatalog(await self.find_keyspaces(key)).find(key)

    async def keyspaces(self, prefix: bytes = b"") -> list[KeyspaceStatus]:
        """List the keyspaces that can have keys with this prefix, with their usage.

        A restricted user sees only those that overlap the user's grants.
        """
        found = await self._list(as_bytes(prefix, "prefix"))
        if strict := [status.keyspace for status in found if status.keyspace.type == STRICT]:
            usage = await self._strict().usage(strict)
            for at, (keyspace, *_) in enumerate(found):
                if (used := usage.get(keyspace.id)) is not None:  # The volume's quota is in effect.
                    current = keyspace._replace(quota=used.quota_bytes)
                    found[at] = KeyspaceStatus(current, used.bytes, used.inodes - 1)
                elif keyspace.type == STRICT:
                    found[at] = KeyspaceStatus(keyspace, None, None)
        return found

    async def create_keyspace(
        self,
        prefix: bytes,
        type: str = SIBLINGS,  # noqa: A002 - the manual's word
        *,
        level: str = "",
        ttl: float = 0,
        quota: int = 0,
        volume: str = "",
        separator: bytes = b"",
    ) -> Keyspace:
        """Create a keyspace. It needs operator access, and all metadata nodes must be running.

        `type` is "siblings", "lww", "counter", "set" or "strict". `level` and `ttl` (seconds) are
        the defaults of its calls, and `quota` is in bytes. A strict keyspace can take over a
        `volume` that has its keys, such as a promoted mirror.

        A `separator` makes a keyspace of any other type ordered. Keys that are equal up to its
        first occurrence after the prefix form a group, of which `scan` can read ranges.

        Raises `AlreadyExists` if the prefix has keys or overlaps another keyspace, `NoQuorum`,
        `ConfigError` or `InvalidArgument`.
        """
        from dfs.client.keys.definitions import KeyspaceAdmin  # slow to import

        wanted = Keyspace(b"", 0, as_bytes(prefix, "prefix"), type, level, ttl, quota, volume)
        wanted = wanted._replace(separator=as_bytes(separator, "separator"))
        return await KeyspaceAdmin(self.cluster, self.timeout).create(wanted)

    async def change_keyspace(
        self,
        prefix: bytes,
        *,
        level: str | None = None,
        ttl: float | None = None,
        quota: int | None = None,
    ) -> Keyspace:
        """Change the given settings; "" or 0 removes one. Existing values keep their expiry.

        It needs operator access and a majority of the metadata nodes. Raises `NotFound`.
        """
        from dfs.client.keys.definitions import KeyspaceAdmin

        given: dict[str, str | float | None] = {"level": level, "ttl": ttl, "quota": quota}
        changes = {name: value for name, value in given.items() if value is not None}
        admin = KeyspaceAdmin(self.cluster, self.timeout)
        changed = await admin.change(as_bytes(prefix, "prefix"), changes)
        self._refreshed.pop(changed.id, None)
        return changed

    async def drop_keyspace(self, prefix: bytes) -> Keyspace:
        """Delete a keyspace with all its keys. It needs operator access. Raises `NotFound`.

        If a metadata node is down, the keys are deleted, but the prefix stays closed and the call
        raises `NoQuorum`. Repeat it later.
        """
        from dfs.client.keys.definitions import KeyspaceAdmin

        dropped = await KeyspaceAdmin(self.cluster, self.timeout).drop(as_bytes(prefix, "prefix"))
        self._learn(dropped.prefix, [])
        return dropped

    async def remove_expired(self, keyspace: Keyspace) -> int:
        """Free the expired keys of a strict keyspace, as the cluster does; return their number."""
        return await self._strict().remove_expired(keyspace, partial(self._current, keyspace, {}))
