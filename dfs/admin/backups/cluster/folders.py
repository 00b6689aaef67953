"""The folders `volumes/NAME.ID` of a cluster policy, each laid out like that of a volume policy."""

from collections.abc import Sequence
from functools import partial

from dfs.admin.backups.catalog import CATALOG, DATA
from dfs.client.backup.stores import ObjectStore, StoreListing, VisitPage

VOLUMES = "volumes"


class VolumeFolder:
    """The `ObjectStore` with the backups of one volume."""

    def __init__(self, parent: ObjectStore, folder: str) -> None:
        self._parent = parent
        self._path = f"{VOLUMES}/{folder}"
        self.location = f"{parent.location}/{self._path}"

    async def create(self) -> None:
        """Do nothing, because the first object creates the folder."""

    async def put(self, name: str, data: bytes) -> None:
        """See `ObjectStore`."""
        await self._parent.put(f"{self._path}/{name}", data)

    async def get(self, name: str) -> bytes:
        """See `ObjectStore`."""
        return await self._parent.get(f"{self._path}/{name}")

    async def list(self, folder: str) -> StoreListing:
        """See `ObjectStore`."""
        return await self._parent.list(f"{self._path}/{folder}".rstrip("/"))

    async def scan(self, folder: str, visit: VisitPage) -> None:
        """See `ObjectStore`."""
        await self._parent.scan(f"{self._path}/{folder}".rstrip("/"), visit)

    async def delete(self, folder: str, names: Sequence[str]) -> None:
        """See `ObjectStore`."""
        await self._parent.delete(f"{self._path}/{folder}".rstrip("/"), names)

    async def erase(self) -> None:
        """Delete all backups and the catalog."""

        async def delete(folder: str, page: dict[str, int]) -> None:
            await self.delete(folder, [*page])

        backups = [f"{DATA}/{name}" for name in (await self.list(DATA)).folders]
        for folder in (*backups, DATA, CATALOG):
            await self.scan(folder, partial(delete, folder))
        await self.delete("", [])
