"""Pins, which retain a restore point while a client sends or reads it.

A pin is a snapshot whose name contains its expiry time, such as
`sending-until-20261224T180000Z-5f2c`. The client renews it periodically, and the collector removes
expired pins.

A reader also keeps the system volume open, and renews its pin whenever that volume's sessions are
asked to flush. `dfs volume delete` thus finds the live readers without relying on clocks.

A restricted user cannot write to the system volume, so a node makes the pin (`vol.pin`). Such a pin
does not prevent the deletion of the volume.
"""

import contextlib
import logging
from collections.abc import AsyncIterator, Callable
from functools import partial

import trio

from dfs.client import states
from dfs.client.cluster.agreed_time import TimeTracker, cluster_now
from dfs.client.connect import Cluster
from dfs.client.registry import Registry, VolumeInfo, open_registry
from dfs.client.snapshots import create_snapshot, log_unsynced
from dfs.client.states import READING, State, until
from dfs.client.volumes.user_access import granted_volumes, request_pin
from dfs.errors import DfsError, NotFound
from dfs.volume.view import Txn

LIFETIME = 24 * 3600 * 10**9  # ns after the last renewal; clocks may be wrong by hours
RENEW = LIFETIME // 4
PIN_AFTER = 10.0  # seconds of reading before a pin is made; most commands end sooner
RETRY_INTERVAL = 60.0  # seconds between attempts to pin
CLEANUP_TIMEOUT = 5.0  # seconds for dropping the pin
SENDING = "sending"
log = logging.getLogger(__name__)


def expired(txn: Txn, volume_id: bytes, now: int) -> list[str]:
    """Return the names of a volume's expired pins."""
    return [
        state.name
        for state in states.snapshots(txn, volume_id)
        if (end := until(state.name)) is not None and end < now
    ]


class Pin:
    """A restore point that is retained until `drop`, or until a day after its last renewal."""

    def __init__(self, volumes: Registry, info: VolumeInfo, state: State) -> None:
        """Use `pin`."""
        self.state = state
        self._volumes = volumes
        self._info = info
        self._time = TimeTracker(volumes.cluster)

    async def renew(self, *, early: bool = False) -> None:
        """Extend the pin if that is due, or in any case if `early` is set."""
        if (end := until(self.state.name)) is None:
            return
        now = await self._time.now()
        if end - now > LIFETIME - RENEW and not early:
            return
        use = self.state.name.partition("-")[0]
        old = self.state
        new = self.state._replace(name=_name(self._volumes, now, use))

        def move(txn: Txn) -> None:
            if not states.is_kept(txn, self._info.volume_id, old):
                raise NotFound(f"snapshot {old.name} of volume {self._info.name} was deleted")
            states.drop_snapshot(txn, self._info.volume_id, old.name)
            states.put_snapshot(txn, self._info.volume_id, new)

        await self._volumes.session.transact(move)
        self.state = new

    async def drop(self) -> None:
        """Remove the pin. A user's snapshot stays."""
        if until(self.state.name) is None:
            return
        await self._volumes.session.transact(
            lambda txn: states.drop_snapshot(txn, self._info.volume_id, self.state.name)
        )


async def pin(
    volumes: Registry,
    info: VolumeInfo,
    state: State | None,
    *,
    by: str,
    use: str = SENDING,
    on_unsynced: Callable[[str], None] = log_unsynced,
) -> Pin:
    """Pin a restore point, or the current state. Raises `NotFound` if it has expired.

    A user's snapshot is used as it is, and renewing it does nothing.
    """
    if state is not None and state.name and until(state.name) is None:
        return Pin(volumes, info, state)
    name = _name(volumes, await cluster_now(volumes.cluster), use)
    return Pin(
        volumes,
        info,
        await create_snapshot(
            volumes, info.name, name, by=by, state=state, on_unsynced=on_unsynced
        ),
    )


def _name(volumes: Registry, now: int, use: str) -> str:
    return states.pin_name(use, now + LIFETIME, volumes.cluster.random.randbytes(4).hex())


@contextlib.asynccontextmanager
async def reading(
    cluster: Cluster, info: VolumeInfo, state: State, *, by: str, pinned: bool = False
) -> AsyncIterator[None]:
    """Keep a restore point from expiring for the duration of the block.

    If pinning fails, reading continues for as long as the restore point exists. With `pinned`,
    `state` is the caller's own pin, which the block takes over.
    """
    held = [state] if pinned else []
    error: Exception | None = None
    async with trio.open_nursery() as nursery:
        if not state.name or until(state.name) is not None:
            nursery.start_soon(_keep, cluster, info, state, by, held)
        try:
            yield
        except Exception as e:  # re-raised without an exception group
            error = e
        finally:
            nursery.cancel_scope.cancel()
            if held:
                with (
                    trio.move_on_after(CLEANUP_TIMEOUT, shield=True),
                    contextlib.suppress(DfsError),
                ):
                    async with open_registry(cluster) as volumes:
                        await Pin(volumes, info, held[0]).drop()
    if error is not None:
        raise error


async def _keep(
    cluster: Cluster, info: VolumeInfo, state: State, by: str, held: list[State]
) -> None:
    """Pin a restore point and keep renewing it. `held` receives the current pin."""
    pause = PIN_AFTER
    while True:
        await trio.sleep(pause)
        try:
            if await granted_volumes(cluster) is not None:
                await _keep_as_user(cluster, info, state, by)
            async with open_registry(cluster) as volumes:
                if held:
                    mine = Pin(volumes, info, held[0])
                else:
                    mine = await pin(volumes, info, state, by=by, use=READING)
                    held[:] = [mine.state]
                await _renew(volumes, mine, held)
        except NotFound as e:
            log.warning("%s: the data being read may be garbage-collected soon", e)
            return
        except DfsError as e:
            log.info("cannot pin a restore point of volume %s: %s", info.name, e)
            pause = RETRY_INTERVAL


async def _keep_as_user(cluster: Cluster, info: VolumeInfo, state: State, by: str) -> None:
    """Have a node pin a restore point and renew the pin, until cancelled."""
    request = partial(request_pin, cluster, info.volume_id, cluster.random.randbytes(4))
    try:
        while True:
            pause = RENEW / 10**9
            try:
                await request(state.root, by)
            except NotFound as e:
                log.warning("%s: the data being read may be garbage-collected", e)
                await trio.sleep_forever()  # An earlier pin lasts until it expires.
            except DfsError as e:
                log.warning("cannot pin a restore point of volume %s: %s", info.name, e)
                pause = RETRY_INTERVAL
            await trio.sleep(pause)
    finally:
        with trio.move_on_after(CLEANUP_TIMEOUT, shield=True):
            try:
                await request(None)
            except DfsError as e:
                log.info("a pin of volume %s stays until it expires: %s", info.name, e)


async def _renew(volumes: Registry, mine: Pin, held: list[State]) -> None:
    """Renew a pin periodically and on request, until cancelled."""
    one = trio.Lock()

    async def renew(*, early: bool = True) -> None:
        async with one:
            await mine.renew(early=early)
            held[:] = [mine.state]

    volumes.session.on_flush(renew)
    while True:
        await renew(early=False)
        await trio.sleep(RENEW / 10**9 + 1)
