"""A backup target in memory."""

from collections.abc import Sequence

import trio

from dfs.client.backup.stores import StoreListing, VisitPage
from dfs.errors import NotFound


class MemoryStore:
    """An `ObjectStore` in a dict. Each operation first awaits `before(operation, name)`."""

    location = "memory"

    def __init__(self, objects: dict[str, bytes] | None = None) -> None:
        self.objects = {} if objects is None else objects

    async def before(self, operation: str, name: str) -> None:
        await trio.lowlevel.checkpoint()

    async def create(self) -> None:
        await self.before("create", "")

    async def put(self, name: str, data: bytes) -> None:
        await self.before("put", name)
        assert name not in self.objects, "objects are written once"
        self.objects[name] = data

    async def get(self, name: str) -> bytes:
        await self.before("get", name)
        if name not in self.objects:
            raise NotFound(f"{name} does not exist")
        return self.objects[name]

    async def list(self, folder: str) -> StoreListing:
        await self.before("list", folder)
        prefix = folder and f"{folder}/"
        below = {n[len(prefix) :]: len(d) for n, d in self.objects.items() if n.startswith(prefix)}
        folders = sorted({name.split("/")[0] for name in below if "/" in name})
        return StoreListing({name: below[name] for name in below if "/" not in name}, folders)

    async def scan(self, folder: str, visit: VisitPage) -> None:
        found = [*(await self.list(folder)).objects.items()]
        for at in range(0, len(found) + 1, 2):
            await visit(dict(found[at : at + 2]))

    async def delete(self, folder: str, names: Sequence[str]) -> None:
        for name in names:
            await self.before("delete", f"{folder}/{name}")
            self.objects.pop(f"{folder}/{name}", None)
