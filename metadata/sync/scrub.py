"""The worker that periodically reads the whole store, to find damage while replicas are intact."""

from dfs.daemon.workers import Worker
from dfs.env import Env
from dfs.metadata.store.engine import Store
from dfs.system.scheduling.deferral import deferring_jobs

WEEK = 7 * 86400.0
FIRST = 600.0  # seconds after the start


class StoreScrub(Worker):
    """Verifies the tables one at a time, with pauses.

    The store quarantines a damaged table, and `storage-repair` then fetches the lost rows.
    """

    name = "store-scrub"

    def __init__(self, env: Env, store: Store, *, interval: float = WEEK) -> None:
        super().__init__(env, interval, first=FIRST)
        self._store = store

    async def run_once(self) -> int:
        """Verify every table once, and return the number of tables read."""
        checked = 0
        before = len(self._store.quarantined)
        tables = int(self._store.statistics()["tables"])
        while True:
            with deferring_jobs():
                done = await self._store.verify_step()
            checked += 1
            self.did(1)
            self.fraction = min(1.0, checked / max(1, tables))
            found = len(self._store.quarantined) - before
            self.progress = f"{checked} of {tables} tables read, {found} damaged"
            if done:
                break
            await self.rest()
        self.fraction = None
        return checked
