"""Stores the cluster's format level. A release cannot read a newer format than its own.

Only two events set the level: the cluster's creation, which writes it into the first map, and an
operator's `dfs cluster upgrade`. That command raises it once every metadata node has said that it
knows the new level, and rules out a downgrade. A node that missed the switch, or joins after it,
learns the level from any other node.

The step `PAGED` also needs every chunkserver. All of them lock older releases out of their
directories before the first metadata node adopts it, so an interrupted switch has allowed nothing.
Afterwards, `node.boot` refuses an older daemon with a new directory, and passes the format to a new
daemon. The earlier steps do not wait for chunkservers, because keys need none.

The row `nformat` holds the level twice. COMPAT(0.6): earlier releases raise the level by themselves
to the lowest second value of all nodes, in the row and in `reg.format`.

What stops an older daemon with its own directory is `"format": 2` in the file `MARKER` of a
chunkserver, and the format in the store of a metadata node of 0.4 or 0.5.
"""

import logging
from collections.abc import Awaitable, Callable

import trio

from dfs.base.codec import pack, unpack
from dfs.cluster.formats import NEWEST, ORDERED, PAGED, PLAIN, RECEIPTS, require_known
from dfs.cluster.map import CHUNK, METADATA, ClusterMap, ClusterNode
from dfs.env import Answer, RequestContext, Rpc
from dfs.errors import ConfigError, DfsError, UnknownMethod
from dfs.metadata.kv.actors import ACTORS_ROW
from dfs.metadata.store.engine import Store
from dfs.rpc import calls
from dfs.wire.methods import kv_rpc, reg_rpc
from dfs.wire.older_callers import knows_format_6

__all__ = ["NEWEST", "ORDERED", "PLAIN", "RECEIPTS", "RegisterFormatSwitch", "stored_format"]

log = logging.getLogger(__name__)

ROW = b"nformat"
TIMEOUT = 2.0  # seconds for one node's reply
SURVEY_INTERVAL = 60.0  # seconds

# Raises `ConfigError` if the newest format would break a program other than the given peer.
ClientCheck = Callable[[str], Awaitable[None]]


def stored_format(store: Store) -> int:
    """The format in use, as far as a node's store has recorded it."""
    stored = store.get(ROW)
    in_use, _ = (PLAIN, PLAIN) if stored is None else unpack(stored)
    return int(in_use)


class RegisterFormatSwitch:
    """One node's part in the switch. Create it before the node's first KV write."""

    def __init__(
        self,
        rpc: Rpc,
        get_map: Callable[[], ClusterMap],
        store: Store,
        check_clients: ClientCheck | None = None,
    ) -> None:
        """Raises `ConfigError` if the store has a format that this release does not know."""
        self._rpc = rpc
        self._get_map = get_map
        self._store = store
        self._check_clients = check_clients
        self.in_use = stored_format(store)
        require_known(self.in_use)
        # True only once the row is durable, from which an older release learns that it must stop.
        self.allows_format_6 = self.in_use >= PAGED

    async def record_creation(self) -> None:
        """Give a new store the level of the cluster's creation, before the node's first KV write.

        A store that has been written keeps its own level. The daemons that first ran the cluster
        may have been older than the command that created its map.
        """
        if self._store.get(ACTORS_ROW) is None:
            await self.adopt(self._get_map().founding_format)

    async def run(self) -> None:
        """Ask the other nodes for a switch that this one has missed, until none is left to miss."""
        if self.in_use < RECEIPTS:
            log.warning(
                "a resent write can bring back a deleted key until you run `dfs cluster upgrade`"
            )
        elif self.in_use < ORDERED:
            log.warning(
                "a deleted counter can return with its old total until you run `dfs cluster"
                " upgrade`"
            )
        elif self.in_use < PAGED:
            log.info("volumes keep their format until you run `dfs cluster upgrade`")
        while not self.allows_format_6:
            found, _ = await self._survey(METADATA, self.in_use)
            try:
                await self.adopt(max((formats.in_use for formats in found), default=PLAIN))
            except DfsError as e:
                log.warning("cannot record the format of KV entries, and will try again: %s", e)
            await trio.sleep(SURVEY_INTERVAL)

    async def adopt(self, number: int) -> None:
        """Durably rise to a level that the cluster has. Raises `ConfigError` or a disk's error."""
        require_known(number)
        self.in_use = number = max(self.in_use, number)
        # A cancelled request may have written the row without waiting for its sync.
        is_unconfirmed = number >= PAGED and not self.allows_format_6
        if is_unconfirmed or stored_format(self._store) < number:
            await self._store.batch([(ROW, pack((number, number)))], essential=True)
            self.allows_format_6 |= number >= PAGED

    async def on_survey(
        self, _ctx: RequestContext, request: reg_rpc.RegFormatRequest, _data: memoryview
    ) -> Answer[reg_rpc.RegFormatReply]:
        """Handle `reg.format`."""
        await self.adopt(request.in_use)
        return reg_rpc.RegFormatReply(self.in_use, created_with=self.in_use, newest=NEWEST), b""

    async def on_upgrade(
        self, ctx: RequestContext, request: kv_rpc.KvUpgradeRequest, _data: memoryview
    ) -> Answer[kv_rpc.KvUpgradeReply]:
        """Handle `kv.upgrade`."""
        found, failed = await self._survey(METADATA, self.in_use)
        await self.adopt(max((formats.in_use for formats in found), default=PLAIN))
        obstacles: list[str] = []
        if self.in_use < NEWEST:
            if failed:
                raise ConfigError(
                    f"the key-value store keeps its format, because {'; '.join(sorted(failed))}:"
                    " upgrade and start all metadata nodes, then try again"
                )
            if self._check_clients is not None and not request.force:
                await self._check_clients(ctx.peer)
            obstacles = await self._switch()
        if obstacles and knows_format_6(ctx.release):  # COMPAT(0.5): its command expects one field.
            return kv_rpc.KvUpgradeReply(self.in_use, tuple(sorted(obstacles))), b""
        return kv_rpc.KvUpgradeReply(format=self.in_use), b""

    async def _switch(self) -> list[str]:
        """Rise to the newest format. Return why chunkservers prevent its last step."""
        await self._announce(ORDERED)
        # The first round changes nothing, so a refused switch leaves the way back to 0.5 open.
        for announced in (ORDERED, NEWEST):
            _, failed = await self._survey(CHUNK, announced)
            if failed:
                return failed
        await self._announce(NEWEST)
        return []

    async def _announce(self, number: int) -> None:
        if number > self.in_use:
            await self.adopt(number)
            await self._survey(METADATA, number)

    async def _survey(
        self, role: str, announced: int
    ) -> tuple[list[reg_rpc.RegFormatReply], list[str]]:
        """Exchange formats with all daemons of a role. Also return what prevents a switch."""
        found: list[reg_rpc.RegFormatReply] = []
        failed: list[str] = []

        async def ask(node: ClusterNode) -> None:
            name = f"chunkserver {node.name}" if role == CHUNK else node.name
            request = reg_rpc.RegFormatRequest(announced)
            try:
                formats, _ = await calls.call(
                    self._rpc, node.address(role), reg_rpc.FORMAT, request, timeout=TIMEOUT
                )
            except UnknownMethod:  # COMPAT(0.3), and COMPAT(0.5) for chunkservers
                formats = reg_rpc.RegFormatReply(in_use=PLAIN, created_with=PLAIN, newest=PLAIN)
            except DfsError as e:
                failed.append(f"{name} does not answer ({e})")
                return
            found.append(formats)
            if formats.newest < NEWEST:
                failed.append(f"{name} runs an older release")

        async with trio.open_nursery() as nursery:
            for node in self._get_map().nodes:
                if node.address(role):
                    nursery.start_soon(ask, node)
        return found, failed
