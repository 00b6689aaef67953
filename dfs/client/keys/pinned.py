"""A client for long jobs, such as imports, which must not follow a change of keyspaces."""

from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING

from dfs.client.keys.keyspace_client import dropped_meanwhile
from dfs.client.keys.operations import TypedKeyClient
from dfs.cluster.keyspaces import Keyspace, KeyspaceCatalog
from dfs.errors import KeyspaceChanged, VolumeDeleted, WrongKeyspace

if TYPE_CHECKING:
    from dfs.client.keys.strict_volumes import StrictVolumes


class PinnedKeyClient(TypedKeyClient):
    """Reads and writes each key in its keyspace among `targets`, and any other as a plain key.

    Each request names its keyspace, and a node refuses it if the key now belongs elsewhere. An
    ordinary client then repeats the call there, whereas this one raises `KeyspaceChanged`. It uses
    the time and the sessions of `store`.
    """

    def __init__(self, store: TypedKeyClient, targets: Iterable[Keyspace]) -> None:
        super().__init__(store.cluster, store._nursery, timeout=store.timeout, zone=store.zone)
        self._store = store
        self._known = self.targets = KeyspaceCatalog(targets)
        self.used = set[Keyspace]()

    def now(self) -> int:
        """See `KeyspaceClient.now`."""
        return self._store.now()

    async def find_keyspaces(self, prefix: bytes = b"") -> list[Keyspace]:
        """See `KeyspaceClient.find_keyspaces`."""
        return await self._store.find_keyspaces(prefix)

    def _strict(self) -> "StrictVolumes":
        return self._store._strict()

    async def _routed[T](self, key: bytes, call: Callable[[Keyspace | None], Awaitable[T]]) -> T:
        if (keyspace := self.targets.find(key)) is not None:
            self.used.add(keyspace)
        try:
            return await call(keyspace)
        except WrongKeyspace as e:
            if keyspace is not None:
                raise dropped_meanwhile(keyspace.prefix) from e
            raise KeyspaceChanged(
                f"a keyspace was created meanwhile for the plain key {key!r:.60}: start again to"
                " write into that keyspace"
            ) from e
        except VolumeDeleted:
            await self.require_keyspaces([keyspace] if keyspace else [])
            raise
