"""Decides which register format a node writes. A release cannot read a newer format than its own.

The format in use only rises, and only when every metadata node has said that it knows the new one.
A new cluster switches by itself. An upgraded cluster waits for `dfs kv upgrade`, because the switch
rules out a downgrade. A node that missed the switch learns it from any other node.

The row `nformat` holds (the format in use, the newest format when the node's store was created).
"""

import logging
from collections.abc import Callable

import trio

from dfs.base.codec import pack, unpack
from dfs.cluster.map import ClusterMap, ClusterNode
from dfs.env import Answer, RequestContext, Rpc
from dfs.errors import ConfigError, DfsError, UnknownMethod
from dfs.metadata.kv.actors import ACTORS_ROW
from dfs.metadata.store.engine import Store
from dfs.rpc import calls
from dfs.wire.methods import kv_rpc, reg_rpc

log = logging.getLogger(__name__)

ROW = b"nformat"
PLAIN = 1
RECEIPTS = 2  # Registers have receipts, and keyspaces exist.
ORDERED = 3  # Keyspaces can be ordered, and counters have marks (`keyspaces/counters.py`).
NEWEST = ORDERED
TIMEOUT = 2.0  # seconds for one node's reply
SURVEY_INTERVAL = (0.1, 60.0)  # seconds between the first surveys, and between later ones


class RegisterFormatSwitch:
    """One node's part in the switch. Create it before the node's first KV write."""

    def __init__(self, rpc: Rpc, get_map: Callable[[], ClusterMap], store: Store) -> None:
        """Raises `ConfigError` if the store has a format that this release does not know."""
        self._rpc = rpc
        self._get_map = get_map
        self._store = store
        self.in_use = PLAIN
        self._created_with = NEWEST if store.get(ACTORS_ROW) is None else PLAIN
        if (stored := store.get(ROW)) is not None:
            self.in_use, self._created_with = unpack(stored)
        _require_known(self.in_use)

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
        while self.in_use < NEWEST:
            try:
                await self._adopt(self.in_use)
                found, failed = await self._survey()
                await self._adopt(max((formats.in_use for formats in found), default=PLAIN))
                if not failed and all(formats.created_with >= NEWEST for formats in found):
                    await self._switch()
            except DfsError as e:
                log.warning("cannot record the format of KV entries, and will try again: %s", e)
            await trio.sleep(pause)
            pause = min(2 * pause, longest)

    async def on_survey(
        self, _ctx: RequestContext, request: reg_rpc.RegFormatRequest, _data: memoryview
    ) -> Answer[reg_rpc.RegFormatReply]:
        """Handle `reg.format`."""
        await self._adopt(request.in_use)
        return reg_rpc.RegFormatReply(self.in_use, self._created_with, NEWEST), b""

    async def on_upgrade(
        self, _ctx: RequestContext, _request: tuple[()], _data: memoryview
    ) -> Answer[kv_rpc.KvUpgradeReply]:
        """Handle `kv.upgrade`."""
        _, failed = await self._survey()
        if self.in_use < NEWEST:
            if failed:
                raise ConfigError(
                    f"the key-value store keeps its format, because {'; '.join(sorted(failed))}:"
                    " upgrade and start all metadata nodes, then try again"
                )
            await self._switch()
        return kv_rpc.KvUpgradeReply(format=self.in_use), b""

    async def _switch(self) -> None:
        await self._adopt(NEWEST)
        await self._survey()

    async def _adopt(self, number: int) -> None:
        _require_known(number)
        self.in_use = max(self.in_use, number)
        state = pack((self.in_use, self._created_with))
        if self._store.get(ROW) != state:
            await self._store.batch([(ROW, state)])

    async def _survey(self) -> tuple[list[reg_rpc.RegFormatReply], list[str]]:
        """Exchange formats with all nodes. Also return what prevents a switch."""
        found: list[reg_rpc.RegFormatReply] = []
        failed: list[str] = []

        async def ask(node: ClusterNode) -> None:
            request = reg_rpc.RegFormatRequest(self.in_use)
            try:
                formats, _ = await calls.call(
                    self._rpc, node.metadata_addr, reg_rpc.FORMAT, request, timeout=TIMEOUT
                )
            except UnknownMethod:  # COMPAT(0.3)
                formats = reg_rpc.RegFormatReply(in_use=PLAIN, created_with=PLAIN, newest=PLAIN)
            except DfsError as e:
                failed.append(f"{node.name} does not answer ({e})")
                return
            found.append(formats)
            if formats.newest < NEWEST:
                failed.append(f"{node.name} runs an older release")

        async with trio.open_nursery() as nursery:
            for node in self._get_map().nodes:
                if node.metadata_addr:
                    nursery.start_soon(ask, node)
        return found, failed


def _require_known(number: int) -> None:
    if number > NEWEST:
        raise ConfigError(
            f"the key-value store has format {number}, but this release knows only formats up to"
            f" {NEWEST}: upgrade this node"
        )
