"""The service `wait-for-mounts`, which keeps the daemons running while mounts need them."""

import logging
from collections.abc import Awaitable, Callable

import trio

from dfs.base.formatting import printable
from dfs.compose.flags import POLL, SETTLE, StopFlag, StopFlags
from dfs.errors import DfsError

log = logging.getLogger(__name__)

# In seconds. The daemons' stop_grace_period in compose.yaml exceeds the sum of the first two.
UNMOUNT_TIMEOUT = 60.0
COMMIT_TIMEOUT = 120.0
OUTAGE_TIMEOUT = 30.0
RETRY_DELAY = 2.0


class PartialFlush(Exception):
    """A volume is unavailable. `mounts` has the result for the other volumes."""

    def __init__(self, cause: DfsError, mounts: dict[str, bool]) -> None:
        super().__init__(", ".join([str(cause), *sorted(mounts)]))
        self.mounts = mounts


class StopCoordinator:
    """Decides when clients and daemons stop. README.md has the cases."""

    def __init__(
        self,
        flags: StopFlags,
        signalled: Callable[[], bool],
        flush: Callable[[], Awaitable[dict[str, bool]]],
    ) -> None:
        """`signalled` says whether this container must stop. For `flush`, see `flush_mounts`."""
        self._flags = flags
        self._signalled = signalled
        self._flush = flush
        self._mounts: dict[str, bool] = {}  # the last result of `flush`
        self._reported = ""

    async def run(self) -> None:
        """Return when this container may stop."""
        flags = self._flags
        while True:
            flags.add(StopFlag.HOLD_DAEMONS)
            await _until(lambda: self._signalled() or StopFlag.DAEMON_WAITS in flags)
            await trio.sleep(SETTLE)
            if not self._signalled():
                await self._wait_for_commits()
            if self._signalled():
                break
            flags.discard(StopFlag.HOLD_DAEMONS)
            await _until(lambda: StopFlag.DAEMON_WAITS not in flags)

        if not self._daemons_stop():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._end_clients, nursery.cancel_scope)
                await _until(self._daemons_stop)
                nursery.cancel_scope.cancel()
        if StopFlag.DAEMON_WAITS in flags:
            with trio.move_on_after(UNMOUNT_TIMEOUT):
                await self._flush_until(lambda: not self._mounts)
                return
            await self._wait_for_commits()

    def _daemons_stop(self) -> bool:
        return StopFlag.DAEMON_WAITS in self._flags or StopFlag.DAEMON_RUNS not in self._flags

    def _in_use(self) -> bool:
        return bool(self._mounts) or StopFlag.CLIENT_RUNS in self._flags

    async def _end_clients(self, scope: trio.CancelScope) -> None:
        # A mount that ends during an outage cannot commit, so the cluster must answer first.
        if await self._flush_until(lambda: True) and self._in_use():
            self._flags.add(StopFlag.END_CLIENTS)
            await self._flush_until(lambda: not self._in_use())
        scope.cancel()

    async def _wait_for_commits(self) -> None:
        with trio.move_on_after(COMMIT_TIMEOUT):
            await self._flush_until(lambda: all(self._mounts.values()))
            return
        log.warning("daemons stop now; keep all mounts running until the cluster is back")

    async def _flush_until(self, done: Callable[[], bool]) -> bool:
        """Flush repeatedly. Return False if the cluster is unavailable and has no known client."""
        give_up = trio.current_time() + OUTAGE_TIMEOUT
        found: dict[str, bool] = {}
        while True:
            try:
                self._mounts = await self._flush()
            except (DfsError, PartialFlush) as e:
                found = e.mounts if isinstance(e, PartialFlush) else found
                self._report(f"the cluster, to commit the writes of its mounts: {e}")
                if trio.current_time() >= give_up and not (found or self._in_use()):
                    return False
            else:
                if done():
                    return True
                self._report(", ".join(sorted(self._mounts)) or "the services mount, s3 and kv")
            await trio.sleep(RETRY_DELAY)

    def _report(self, awaited: str) -> None:
        if awaited != self._reported:
            self._reported = awaited
            log.info("waiting for %s", printable(awaited))


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 - file locks have no notifications
        await trio.sleep(POLL)
