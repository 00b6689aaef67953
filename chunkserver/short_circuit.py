"""Short-circuit reads: clients on the same host read the segment files directly.

A client gets the address of a descriptor-passing socket from `chunk.door`, and the position of each
chunk from `chunk.locate`. The position may be stale at once, because a deletion leaves a hole. The
client detects that when it verifies the data, and asks again.

When the server unlinks a segment, it asks all readers to close it. A stopped reader keeps the space
allocated until it resumes or exits.

In a container, the server also listens in the directory that `DIRECTORY_VARIABLE` names.
`READERS_DIRECTORY_VARIABLE` is the path of the same directory for readers, if that differs.
"""

import contextlib
import os
from pathlib import Path

import trio

from dfs.chunkserver.store.open_segments import segment_name
from dfs.disk.real import RealDisk, translate
from dfs.env import Answer, Env, Handler, RequestContext
from dfs.rpc import calls
from dfs.rpc.descriptors import DescriptorServer, boot_id
from dfs.rpc.endpoint import RpcEndpoint
from dfs.wire.methods import chunk_rpc

DIRECTORY_VARIABLE = "DFS_READ_SOCKET_DIR"
READERS_DIRECTORY_VARIABLE = "DFS_READ_SOCKET_HOST_DIR"


class ShortCircuitServer:
    """Passes read-only descriptors of segment files to clients. A simulated disk has none."""

    def __init__(self, env: Env, run_id: int, number: int = 0) -> None:
        """`run_id` identifies this process in the replies, and `number` is its node's."""
        self._path: Path | None = None
        self._readers_path: str | None = None
        if directory := os.environ.get(DIRECTORY_VARIABLE):
            name = f"chunkserver-{number}/reads.sock"  # The disks of one pod share the directory.
            self._path = Path(directory, name)
            for_readers = os.environ.get(READERS_DIRECTORY_VARIABLE) or directory
            self._readers_path = str(Path(for_readers, name))
        self._disk = env.disk
        self._run_id = run_id
        self.server: DescriptorServer | None = None
        if isinstance(env.disk, RealDisk):
            trust = env.rpc.trust if isinstance(env.rpc, RpcEndpoint) else None
            self.server = DescriptorServer(self._open, env.random, trust)

    def revoke(self, number: int) -> None:
        """Ask all clients to close a segment that was unlinked."""
        if self.server is not None:
            self.server.revoke(number)

    def handlers(self) -> dict[str, Handler]:
        """Return the handler of `chunk.door`."""
        return dict([calls.serve(chunk_rpc.DOOR, self._door)])

    async def run(self) -> None:
        """Serve the sockets until cancelled."""
        if self.server is None:
            return
        async with trio.open_nursery() as nursery:
            if self._path is not None:
                nursery.start_soon(self.server.run_at, self._path)
            await self.server.run()

    def _open(self, number: int) -> list[int]:
        path = self._disk.path(segment_name(number))
        flags = os.O_RDONLY | os.O_CLOEXEC
        try:
            # An update of the access time would make even a cached read wait for the journal.
            if Path(path).stat().st_uid == os.geteuid():
                flags |= os.O_NOATIME
            fds = [os.open(path, flags)]
        except OSError as e:
            raise translate(e, f"open {path}") from e
        # COMPAT(0.5): older clients read long ranges through a second descriptor.
        with contextlib.suppress(OSError):  # the file system may lack O_DIRECT
            fds.append(os.open(path, flags | os.O_DIRECT))
        return fds

    def _door(
        self, ctx: RequestContext, _request: tuple[()], _data: memoryview
    ) -> Answer[chunk_rpc.ChunkDoorReply]:
        server = self.server
        if server is None or ctx.grants is not None:  # segments hold the chunks of all volumes
            reply = chunk_rpc.ChunkDoorReply(run=self._run_id, machine=b"", socket="", token=b"")
            return reply, b""
        reply = chunk_rpc.ChunkDoorReply(
            run=self._run_id,
            machine=boot_id(),
            socket=server.name,
            token=server.token,
            path=self._readers_path,
        )
        return reply, b""
