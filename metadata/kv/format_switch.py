"""Decides which formats a cluster writes. A release cannot read a newer format than its own.

The format in use only rises, and only when every metadata node has said that it knows the new one.
A new cluster switches by itself. An upgraded cluster waits for `dfs kv upgrade`, because the switch
rules out a downgrade. A node that missed the switch learns it from any other node.

The step `PAGED` also needs every chunkserver. All of them lock older releases out of their
directories before the first metadata node adopts it, so an interrupted switch has allowed nothing.
Afterwards, `node.boot` refuses an older daemon with a new directory, and passes the format to a new
chunkserver. The earlier steps do not wait for chunkservers, because keys need none.

The row `nformat` holds (the format in use, the newest format when the node's store was created).
"""

import logging
from collections.abc import Callable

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

__all__ = ["NEWEST", "ORDERED", "PLAIN", "RECEIPTS", "RegisterFormatSwitch", "stored_format"]

log = logging.getLogger(__name__)

ROW = b"nformat"
TIMEOUT = 2.0  # seconds for one node's reply
SURVEY_INTERVAL = (0.1, 60.0)  # seconds between the first surveys, and between later ones
SURVEY_BACKOFF = 1.25  # small, so that a new cluster switches soon after its last daemon starts


def stored_format(store: Store) -> int:
    """The format in use, as far as a node's store has recorded it."""
    stored = store.get(ROW)
    in_use, _created_with = (PLAIN, PLAIN) if stored is None else unpack(stored)
    return int(in_use)


class RegisterFormatSwitch:
    """One node's part in the switch. Create it before the node's first KV write."""

    founding_format = NEWEST  # what a new cluster switches to; a simulation may lower it

    def __init__(self, rpc: Rpc, get_map: Callable[[], ClusterMap], store: Store) -> None:
        """Raises `ConfigError` if the store has a format that this release does not know."""
        self._rpc = rpc
        self._get_map = get_map
        self._store = store
        self.in_use = PLAIN
        self._created_with = self.founding_format if store.get(ACTORS_ROW) is None else PLAIN
        if (stored := store.get(ROW)) is not None:
            self.in_use, self._created_with = unpack(stored)
        require_known(self.in_use)
        # True only once the row is durable, from which an older release learns that it must stop.
        self.allows_format_6 = self.in_use >= PAGED

    async def record_creation(self) -> None:
        """Mark a new store as new, before the node's first KV write.

        After a crash, a store with only that write would count as one of an early release, and the
        whole cluster would keep the oldest format until `dfs kv upgrade`.
        """
        if self._store.get(ACTORS_ROW) is None:
            await self._adopt(self.in_use)

    async def run(self) -> None:
        """Ask the other nodes until the newest format is in use."""
        pause, longest = SURVEY_INTERVAL
        if self.in_use < RECEIPTS and self._created_with < RECEIPTS:
            log.warning(
                "a resent write can bring back a deleted key until you upgrade all metadata nodes"
                " and run `dfs kv upgrade`"
            )
        elif self.in_use < ORDERED and self._created_with < ORDERED:
            log.warning(
                "a deleted counter can return with its old total until you upgrade all metadata"
                " nodes and run `dfs kv upgrade`"
            )
        elif self.in_use < PAGED and self._created_with < PAGED:
            log.info("volumes keep their format until you run `dfs kv upgrade`")
        while not self.allows_format_6:
            await self.negotiate()
            await trio.sleep(pause)
            pause = min(SURVEY_BACKOFF * pause, longest)

    async def negotiate(self) -> None:
        """Learn the format from the other nodes, and switch a new cluster if it is complete."""
        try:
            await self._adopt(self.in_use)
            found, failed = await self._survey(METADATA, self.in_use)
            await self._adopt(max((formats.in_use for formats in found), default=PLAIN))
            created_with = min((formats.created_with for formats in found), default=PLAIN)
            if not failed and created_with > self.in_use:
                await self._switch(created_with)
        except DfsError as e:
            log.warning("cannot record the format of KV entries, and will try again: %s", e)

    async def on_survey(
        self, _ctx: RequestContext, request: reg_rpc.RegFormatRequest, _data: memoryview
    ) -> Answer[reg_rpc.RegFormatReply]:
        """Handle `reg.format`."""
        await self._adopt(request.in_use)
        return reg_rpc.RegFormatReply(
            self.in_use, created_with=self._created_with, newest=NEWEST
        ), b""

    async def on_upgrade(
        self, ctx: RequestContext, _request: tuple[()], _data: memoryview
    ) -> Answer[kv_rpc.KvUpgradeReply]:
        """Handle `kv.upgrade`."""
        _, failed = await self._survey(METADATA, self.in_use)
        obstacles: list[str] = []
        if self.in_use < NEWEST:
            if failed:
                raise ConfigError(
                    f"the key-value store keeps its format, because {'; '.join(sorted(failed))}:"
                    " upgrade and start all metadata nodes, then try again"
                )
            obstacles = await self._switch(NEWEST)
        if obstacles and ctx.knows_format_6:  # COMPAT(0.5): its command expects one field.
            return kv_rpc.KvUpgradeReply(self.in_use, tuple(sorted(obstacles))), b""
        return kv_rpc.KvUpgradeReply(format=self.in_use), b""

    async def _switch(self, number: int) -> list[str]:
        """Rise to a format that all metadata nodes know. Return why chunkservers prevent that."""
        await self._announce(min(number, ORDERED))
        if number < PAGED:
            return []
        # The first round changes nothing, so a refused switch leaves the way back to 0.5 open.
        for announced in (ORDERED, number):
            _, failed = await self._survey(CHUNK, announced)
            if failed:
                return failed
        await self._announce(number)
        return []

    async def _announce(self, number: int) -> None:
        if number > self.in_use:
            await self._adopt(number)
            await self._survey(METADATA, number)

    async def _adopt(self, number: int) -> None:
        require_known(number)
        self.in_use = number = max(self.in_use, number)
        state = pack((number, self._created_with))
        # A cancelled request may have written the row without waiting for its sync.
        is_unconfirmed = number >= PAGED and not self.allows_format_6
        if is_unconfirmed or self._store.get(ROW) != state:
            await self._store.batch([(ROW, state)])
            self.allows_format_6 |= number >= PAGED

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
