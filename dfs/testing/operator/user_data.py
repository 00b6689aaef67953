"""The files of the operator test, and what a user can really read and write."""

import contextlib
import logging
from functools import partial
from itertools import count
from random import Random
from typing import Any, NamedTuple

import trio

from dfs.base.ids import MIN_STRIPE, Scheme, scheme_of, stored_ids
from dfs.client.check.losses import lost_files
from dfs.client.chunks.client import ChunkClient
from dfs.client.locations import locate_file
from dfs.client.opening import open_volume
from dfs.client.registry import open_registry
from dfs.client.snapshots import create_snapshot
from dfs.client.volume import Volume
from dfs.cluster.map import CHUNK
from dfs.errors import DfsError
from dfs.testing.clusters.chunk_cluster import inline
from dfs.testing.operator.machines import MachineRoom

log = logging.getLogger(__name__)

SNAPSHOT = "earlier"
SIZES = {"replicated": 70_000, "coded": MIN_STRIPE}  # bytes in each file of a volume
FILES = 6  # in each snapshot; half of them are deleted afterwards
TIMEOUT = 40.0  # seconds after which a user gives up


class FileName(NamedTuple):
    """A file in a snapshot, or in the current state if `snapshot` is empty."""

    volume: str
    snapshot: str
    path: str

    def __str__(self) -> str:
        return f"{self.volume}{'@' * bool(self.snapshot)}{self.snapshot}:{self.path}"


class StoredFile(NamedTuple):
    """The acknowledged contents of a file."""

    data: bytes
    chunks: list[bytes]


class UserData:
    """The files that must exist. `doomed` has those whose data the troubles have destroyed."""

    def __init__(self, room: MachineRoom, seed: int) -> None:
        """Only `seed` determines the IDs, and with them the servers, of the first chunks."""
        self.files: dict[FileName, StoredFile] = {}
        self.doomed: set[FileName] = set()
        self._room = room
        self._numbers = count()
        self._filler = Random(seed).randbytes(MIN_STRIPE)

    def open(
        self, volume: str, *, client: str = "", **options: Any
    ) -> contextlib.AbstractAsyncContextManager[Volume]:
        chunks: Any = partial(ChunkClient, offload=inline, machine=b"")
        cluster = self._room.connect(client or f"user{next(self._numbers)}")
        return open_volume(cluster, volume, chunks=chunks, **options)

    async def create(self, scheme: Scheme) -> None:
        params = {"history": "none", "salt": self._filler[:16]}
        async with open_registry(self._room.connect("founder")) as volumes:
            await volumes.create("replicated", params)
            await volumes.create(
                "coded", {**params, "salt": self._filler[-16:], "erasure": str(scheme)}
            )
            for volume in SIZES:
                async with self.open(volume) as opened:
                    names = [await self._write(volume, opened) for _ in range(FILES)]
                    await create_snapshot(volumes, volume, SNAPSHOT)
                    self.files |= {x._replace(snapshot=SNAPSHOT): self.files[x] for x in names}
                    for name in names[::2]:
                        await opened.remove(name.path)
                        del self.files[name]
                # An exclusive session writes paged chunks, if the cluster's format has them.
                async with self.open(volume, client="database", mode="rwx") as opened:
                    await self._write(volume, opened, "/database")

    async def _write(self, volume: str, opened: Volume, path: str = "") -> FileName:
        name = FileName(volume, "", path or f"/file{next(self._numbers)}")
        data = (name.path.encode() + self._filler)[: SIZES[volume]]
        await opened.write_bytes(name.path, data)
        await opened.fs.session.commit_pending()
        found = await locate_file(opened.fs.session, (await opened.stat(name.path)).ino)
        self.files[name] = StoredFile(
            data, [bytes.fromhex(x.chunk) for x in found.ranges if x.chunk]
        )
        return name

    async def can_write(self, volume: str, files: int = 1) -> bool:
        """Whether this many new files are accepted. They must be readable from then on."""
        try:
            with trio.move_on_after(TIMEOUT * files):
                async with self.open(volume) as opened:
                    for _ in range(files):
                        await self._write(volume, opened)
                return True
        except* DfsError as group:
            log.debug("cannot write to %s: %r", volume, group)
        return False

    async def unreadable(self) -> set[FileName]:
        """Read every file, and return those that fail. No read may return wrong data."""
        failed = set(self.files)

        async def read(opened: Volume, name: FileName) -> None:
            try:
                data = await opened.read_bytes(name.path)
            except DfsError as e:
                log.debug("cannot read %s: %s", name, e)
            else:
                assert data == self.files[name].data, f"O4: {name} has wrong contents"
                failed.remove(name)

        async def read_all(volume: str, snapshot: str) -> None:
            try:
                async with (
                    self.open(volume, mode="ro", at=snapshot or None) as opened,
                    trio.open_nursery() as readers,
                ):
                    for name in self.files:
                        if name[:2] == (volume, snapshot):
                            readers.start_soon(read, opened, name)
            except* DfsError as group:
                log.debug("cannot open %s: %r", volume, group)

        with trio.move_on_after(TIMEOUT):
            async with trio.open_nursery() as nursery:
                for place in sorted({name[:2] for name in self.files}):
                    nursery.start_soon(read_all, *place)
        return failed

    async def listed_as_lost(self) -> set[FileName]:
        """Run `dfs fsck --lost`."""
        return {
            FileName(volume, snapshot, file.path.removeprefix(f"/.snapshots/{SNAPSHOT}"))
            for volume in SIZES
            for file in await lost_files(self._room.connect("fsck"), volume)
            for snapshot in (*file.snapshots, *[""] * file.current)
        }

    def note_destruction(self) -> None:
        """Look into the intact disks after a trouble, to see which files are beyond repair."""
        stores = [
            daemon.service.store
            for daemon in self._room.daemons.values()
            if daemon.role == CHUNK and daemon.service and not daemon.disk.fault
        ]
        for name, file in self.files.items():
            for chunk_id in file.chunks:
                left = sum(any(store.has(x) for store in stores) for x in stored_ids(chunk_id))
                if left < (scheme.k if (scheme := scheme_of(chunk_id)) else 1):
                    self.doomed.add(name)
