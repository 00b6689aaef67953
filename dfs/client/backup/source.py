"""Selects the restore point to send, and pins it while it is being sent."""

import contextlib
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import NamedTuple

import trio

from dfs.base.ids import scheme_in
from dfs.client.backup.following import settings_params
from dfs.client.backup.format import CODED, StreamHead
from dfs.client.cluster.agreed_time import cluster_now
from dfs.client.data.replication import read_copies
from dfs.client.history.pins import Pin, pin
from dfs.client.history.reader_reports import reported
from dfs.client.history.restore_points import RestorePoints, read_restore_points
from dfs.client.registry import Registry
from dfs.client.session.view.fixed import FixedSession
from dfs.client.snapshots import flush_before_capture
from dfs.client.states import State, until
from dfs.client.volumes.settings import current_settings_for
from dfs.errors import DfsError, InvalidArgument, NotFound
from dfs.volume import items
from dfs.volume.parameters import sent_params

CLEANUP_TIMEOUT = 5.0  # seconds for dropping the pins after a failure


class ResumeToken(NamedTuple):
    """The position at which a stream was interrupted: its tree, and the last key received."""

    root: bytes
    key: bytes

    def __str__(self) -> str:
        """Return the text that the user passes to `--resume`."""
        return f"{self.root.hex()}-{self.key.hex()}"

    @classmethod
    def parse(cls, text: str) -> ResumeToken | None:
        """Parse the text form. Return None for an empty text. Raises `InvalidArgument`."""
        if not text.strip():
            return None
        root, dash, key = text.strip().partition("-")
        with contextlib.suppress(ValueError):
            if dash and key:
                return cls(bytes.fromhex(root), bytes.fromhex(key))
        raise InvalidArgument(
            f"{text!r} is not a resume token: use the output of `dfs receive --token VOLUME`"
        )


class SendSource(NamedTuple):
    """A pinned restore point, its stream header, and the session that reads it."""

    there: FixedSession
    head: StreamHead
    pins: tuple[Pin, ...]
    silent: tuple[str, ...]  # clients that did not commit their earlier writes in time

    async def renew(self) -> None:
        """Extend the pins, if that is due."""
        for held in self.pins:
            await held.renew()


@contextlib.asynccontextmanager
async def source(
    volumes: Registry,
    volume: str,
    *,
    at: str = "",
    since: str = "",
    resume: str = "",
    by: str = "",
    lasting: Callable[[], bool] = lambda: True,
) -> AsyncIterator[SendSource]:
    """Pin a state of a volume for the duration of the block.

    `at` is a snapshot name or a time. The default is the current state, including all earlier
    writes. `since` selects the base of an increment, and `resume` is a `ResumeToken`. If the block
    fails and `lasting()` says that part of the stream was delivered, the pins stay for a day so
    that it can be resumed. Raises `VolumeNotFound`, `NotFound` or `InvalidArgument`.
    """
    token = ResumeToken.parse(resume)
    info = await volumes.find(volume)
    there = await volumes.read(partial(read_restore_points, info=info))
    now = await cluster_now(volumes.cluster) if at or since else 0
    wanted = there.find(at, now) if at else None
    if token is not None:
        wanted = _resumed(there, token, wanted, at)
    base = there.find(since, now) if since else None
    unflushed = [*await flush_before_capture(volumes, volume)] if wanted is None else []
    pins: list[Pin] = []
    try:
        if token is not None and wanted is not None and until(wanted.name) is not None:
            pins.append(Pin(volumes, info, wanted))  # take over the first sender's pin
        else:
            pins.append(await pin(volumes, info, wanted, by=by, on_unsynced=unflushed.append))
        if base is not None:
            pins.append(await pin(volumes, info, base, by=by))
        state = pins[0].state
        deadline = volumes.session.deadline
        session = FixedSession(
            volumes.cluster, info.volume_id, info.params, state.root, state.seq, deadline=deadline
        )
        usage = await session.read(lambda txn: txn.get(items.USAGE_KEY))
        params = sent_params(info.params)
        if (present := await current_settings_for(session)) is not None:
            params |= settings_params(present, info.volume_id)
        if volumes.cluster.get_map().schemes:
            classes = await read_copies(session), present.settings.copies if present else 0
            if any(map(scheme_in, classes)):
                params[CODED] = True
        head = StreamHead(
            salt=info.params["salt"],
            root=state.root,
            base=None if base is None else base.root,
            after=b"" if token is None else token.key,
            volume=volume,
            snapshot=_shown(wanted),
            base_snapshot=_shown(base),
            time=state.time,
            size=0 if usage is None or base is not None else items.decode_usage(usage)[0],
            params=params,
        )
        async with reported(session, by or "a backup"):
            yield SendSource(session, head, tuple(pins), tuple(unflushed))
    except BaseException:
        if not lasting():
            with trio.move_on_after(CLEANUP_TIMEOUT, shield=True), contextlib.suppress(DfsError):
                await _drop(pins)
        raise
    await _drop(pins)


async def _drop(pins: list[Pin]) -> None:
    for held in pins:
        await held.drop()


def _shown(state: State | None) -> str:
    """Return the name of a user's snapshot, or "" for a pin or an unnamed restore point."""
    return state.name if state is not None and until(state.name) is None else ""


def _resumed(there: RestorePoints, token: ResumeToken, wanted: State | None, at: str) -> State:
    """Return the restore point that was partly sent. Raises `NotFound` if it has expired."""
    if wanted is not None:
        if wanted.root != token.root:
            raise InvalidArgument(
                f"{at!r} is not the restore point that was partly sent: omit --resume, or use a"
                " new directory, to send everything that is still missing"
            )
        return wanted
    found = [state for state in there.by_time() if state.root == token.root]
    if found:  # prefer the pin, which is dropped when the stream is complete
        return min(found, key=lambda state: until(state.name) is None)
    raise NotFound(
        f"volume {there.volume} no longer has the restore point that was partly sent: omit"
        " --resume, or use a new directory, to send the current state; data that was already"
        " received is not stored again"
    )
