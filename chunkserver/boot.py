"""Boot numbers, which stop the older of two processes that run as the same chunkserver.

A chunkserver may run on a restored directory, because chunks are verified and missing ones are
fetched again. It must not run twice, because each process would be counted for the other's chunks.

Each start registers the next boot number and a random nonce with the metadata nodes (`node.boot`).
A reply may show the same or a higher number with another nonce. A process that is still starting
then takes the number after that. A process that has already registered was superseded, and exits.
The number is stored in the file `boot`, which the gossip also uses.
"""

import logging
from collections.abc import Awaitable, Callable

import trio

from dfs.cluster.map import CHUNK, METADATA, ClusterNode
from dfs.daemon.gossip_driver import BOOT_FILE
from dfs.env import Env, Priority
from dfs.errors import ConfigError, DfsError
from dfs.rpc import calls
from dfs.rpc.mapkeeper import MapKeeper
from dfs.wire.methods import node_rpc

log = logging.getLogger(__name__)

NONCE = 16  # bytes
TIMEOUT = 2.0  # seconds
INTERVAL = 30.0  # seconds between registrations
RETRY_INTERVAL = 1.0  # seconds between attempts until the first registration succeeds


class ChunkserverSuperseded(ConfigError):
    """A later process runs as this chunkserver, so this process must exit."""


class ChunkBoot:
    """The boot number of this process, and the task that keeps it registered."""

    def __init__(
        self,
        env: Env,
        node: ClusterNode,
        keeper: MapKeeper,
        boot: int,
        adopt_format: Callable[[int], Awaitable[None]] | None = None,
    ) -> None:
        """`boot` is the result of `next_boot`, and is already durable.

        `adopt_format` receives the cluster's format from the replies.
        """
        self._adopt_format = adopt_format
        self._env = env
        self._node = node
        self._keeper = keeper
        self.boot = boot
        self.nonce = env.random.randbytes(NONCE)
        self.started = False

    def is_superseded_by(self, boot: int, nonce: bytes) -> bool:
        """Whether a number that a metadata node has recorded belongs to a competing process."""
        return boot >= self.boot and nonce != self.nonce

    async def run(self) -> None:
        """Register periodically. Raises `ChunkserverSuperseded` if a later process has started."""
        while True:
            again = await self.register()
            if not again:
                await trio.sleep(INTERVAL if self.started else RETRY_INTERVAL)

    async def register(self) -> bool:
        """Register with all metadata nodes. True means that the number grew: register again."""
        seen: list[tuple[int, bytes, str]] = []
        current = self._keeper()
        async with trio.open_nursery() as nursery:
            for node in current.nodes:
                if node.metadata_addr:
                    nursery.start_soon(self._register_with, node, seen)
        later = [answer for answer in seen if self.is_superseded_by(*answer[:2])]
        if not later:
            self.started = self.started or bool(seen)
            return False
        boot, _, witness = max(later)
        if self.started:
            raise ChunkserverSuperseded(
                f"chunkserver {self._node.name} is stopping: {witness} has seen its boot number"
                f" {boot}, but this process has {self.boot}, so another process was started as the"
                f" same chunkserver later, on a copy of {self._env.disk.path()}. Remove the copy,"
                " then start the chunkserver again"
            )
        self.boot = boot + 1
        disk = self._env.disk
        await disk.run(disk.write_atomic, BOOT_FILE, b"%d\n" % self.boot)
        log.warning(
            "this directory is an older copy, or its chunkserver ran elsewhere: %s has seen boot"
            " number %d of %s; continuing with %d, which stops any other process of this"
            " chunkserver",
            witness,
            boot,
            self._node.name,
            self.boot,
        )
        return True

    async def _register_with(self, node: ClusterNode, seen: list[tuple[int, bytes, str]]) -> None:
        request = node_rpc.NodeBootRequest(
            number=self._node.number,
            node_id=self._node.node_id,
            boot=self.boot,
            nonce=self.nonce,
            role=CHUNK,
        )
        try:
            reply, _ = await calls.call(
                self._env.rpc,
                node.address(METADATA),
                node_rpc.BOOT,
                request,
                timeout=TIMEOUT,
                priority=Priority.HIGH,
            )
            seen.append((reply.boot, reply.nonce, node.name))
            if reply.format and self._adopt_format:
                await self._adopt_format(reply.format)
        except ConfigError:  # This server was removed from the cluster, or its release is too old.
            raise
        except DfsError as e:
            log.debug("the registration with node %s is incomplete: %s", node.name, e)
