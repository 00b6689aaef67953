"""Where readers of the same host get at the segments themselves: `chunk.door`, `chunk.locate`.

A reader asks once for the door (`dfs.rpc.descriptors`) and for each chunk where it lies; it reads
and verifies the rest itself.  Nothing is promised about a place: a chunk may be deleted or dropped
right after the answer, and then a hole is there.  The reader notices, since what it reads does not
match the chunk's digests, and asks again.
"""

import contextlib
import os
from collections.abc import Callable
from typing import Any

from dfs.chunkserver.recovery import segment_name
from dfs.chunkserver.segments import SegmentStore
from dfs.disk.real import RealDisk, translate
from dfs.env import Env, Handler, Reply, RequestContext
from dfs.rpc.descriptors import DescriptorServer, boot_id
from dfs.rpc.endpoint import RpcEndpoint

LOCATE_LIMIT = 1000


class ShortCircuitServer:
    """Both methods, and the socket; on a disk that is no real one there is no socket."""

    def __init__(self, env: Env, store: SegmentStore, run_id: Callable[[], int]) -> None:
        """Give away what is in `store`."""
        self._disk = env.disk
        self._store = store
        self._run_id = run_id
        self.server: DescriptorServer | None = None
        if isinstance(env.disk, RealDisk):
            trust = env.rpc.trust if isinstance(env.rpc, RpcEndpoint) else None
            self.server = DescriptorServer(self._open, env.random, trust)
            store.on_unlink = self.server.revoke

    def handlers(self) -> dict[str, Handler]:
        """The methods, see `dfs.wire.catalogue`."""
        return {"chunk.door": self._door, "chunk.locate": self._locate}

    async def run(self) -> None:
        """Serve the socket until cancelled."""
        if self.server is not None:
            await self.server.run()

    def _open(self, number: int) -> list[int]:
        path = self._disk.path(segment_name(number))
        flags = os.O_RDONLY | os.O_CLOEXEC
        try:
            fds = [os.open(path, flags)]
        except OSError as e:
            raise translate(e, f"open {path}") from e
        with contextlib.suppress(OSError):  # the file system may not have it
            fds.append(os.open(path, flags | os.O_DIRECT))
        return fds

    def _door(self, ctx: RequestContext, _args: tuple[Any, ...], _data: memoryview) -> Reply:
        server = self.server
        if server is None or ctx.grants is not None:  # segments hold the chunks of all volumes
            return (self._run_id(), b"", "", b""), b""
        return (self._run_id(), boot_id(), server.name, server.token), b""

    def _locate(self, _ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        (ids,) = args
        get = self._store.index.get
        found = [get(chunk_id) for chunk_id in ids[:LOCATE_LIMIT]]
        places = tuple((e.segment, e.offset, e.stored, e.plain) if e else None for e in found)
        return (self._run_id(), places), b""
