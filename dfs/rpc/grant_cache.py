"""A daemon's cache of the grants of its connected users."""

import logging
from collections.abc import Callable
from dataclasses import replace
from random import Random

import trio

from dfs.auth.grants import PREFIX, Grants, merge_siblings
from dfs.base.clock import Clock
from dfs.base.ids import CLUSTER_SPACE
from dfs.cluster.map import ClusterMap
from dfs.env import Rpc
from dfs.errors import DfsError, Forbidden, Unreachable
from dfs.rpc import calls
from dfs.system.scheduling.beat import round_to_beat
from dfs.wire.methods import kv_rpc
from dfs.wire.methods.kv_rpc import KvGetRequest

log = logging.getLogger(__name__)

REFRESH_AFTER = 10.0  # seconds after which a record is read again
TIMEOUT = 2.0  # seconds for a lookup; a connecting client waits for 3
HEAD_START = 0.3  # seconds before the next metadata node is asked as well
UNKNOWN = "unknown user"  # error detail: this node is up, but could not read the grants


class GrantCache:
    """The records of connected users, read by quorum through any metadata node.

    Without a quorum, connected users keep their cached grants, and new connections are refused.
    """

    def __init__(
        self, rpc: Rpc, get_map: Callable[[], ClusterMap], clock: Clock, random: Random
    ) -> None:
        self._rpc = rpc
        self._get_map = get_map
        self._clock = clock
        self._random = random
        self._known: dict[str, Grants | None] = {}

    async def find(self, name: str) -> None:
        """Load the record of a connecting user; raises `Unreachable` without a quorum."""
        self._known[name] = await self._read(name)

    def granted(self, who: str) -> Grants:
        """The grants for the credential `NAME/ID`; raises `Forbidden`."""
        name, _, credential = who.rpartition("/")
        grants = self._known.get(name)
        if grants is None or not grants.accepts(credential):
            raise Forbidden(f"the credential of user {name} is no longer valid")
        if 0 < grants.until < self._clock.time_ns():
            raise Forbidden(f"the grants of user {name} have expired")
        return grants

    async def run(self, connected: Callable[[], set[str]], changed: Callable[[], None]) -> None:
        """Periodically reload the records of the connected users, until cancelled."""
        while True:
            await trio.sleep(round_to_beat(REFRESH_AFTER * self._random.uniform(0.75, 0.95)))
            names = {who.rpartition("/")[0] for who in connected()}
            self._known = {name: grants for name, grants in self._known.items() if name in names}
            for name in names:
                try:
                    self._known[name] = await self._read(name)
                except DfsError as e:
                    log.info(
                        "cannot refresh the grants of user %s, so the cached grants stay in use:"
                        " %s",
                        name,
                        e,
                    )
            changed()

    async def _read(self, name: str) -> Grants | None:
        known = self._get_map()
        nodes = [node for node in known.nodes if node.metadata_addr]
        self._random.shuffle(nodes)
        request = KvGetRequest(space=CLUSTER_SPACE, key=PREFIX + name.encode(), options={})
        failures: list[DfsError] = []
        found: list[tuple[bytes, ...]] = []

        async def ask(address: str, failed: trio.Event) -> None:
            try:
                reply, _ = await calls.call(
                    self._rpc, address, kv_rpc.GET, request, timeout=TIMEOUT, epoch=known.epoch
                )
            except DfsError as e:
                failures.append(e)
                failed.set()
            else:
                found.append(tuple(reply.values))
                nursery.cancel_scope.cancel()

        with trio.move_on_after(TIMEOUT):
            async with trio.open_nursery() as nursery:
                for node in nodes:
                    failed = trio.Event()
                    nursery.start_soon(ask, node.metadata_addr, failed)
                    with trio.move_on_after(HEAD_START):
                        await failed.wait()
        if found:
            grants = merge_siblings(found[0])
            return None if grants is None else replace(grants, user=name)
        for error in failures:
            log.info("cannot look up the grants of user %s: %s", name, error)
        raise Unreachable(
            f"cannot read the grants of user {name} from a majority of the metadata nodes: try"
            " again soon; an operator can see which nodes are down with `dfs cluster status`",
            UNKNOWN,
        )
