"""Reading all journal entries that the leader still has, including those before the view's tree."""

from typing import Any

from dfs.client.session.router import ATTEMPT_TIMEOUT, VolumeRouter
from dfs.client.session.session import Session
from dfs.errors import DfsError, Fenced, VolumeDeleted
from dfs.volume import entries
from dfs.volume.entries import JournalEntry


async def read_backlog(session: Session) -> tuple[int, list[tuple[int, JournalEntry]]]:
    """Return `(floor, entries)` with all entries after `floor`, in order.

    The leader keeps at least the entries since the second newest checkpoint; a binary search finds
    the exact floor. Raises `Fenced`, `VolumeDeleted`, or `FsError` EIO.
    """
    dropped = -1
    floor = session.view.root_seq
    while floor - dropped > 1:
        middle = (dropped + floor) // 2
        _, _, reset, *_ = await _watch(session, middle)
        if reset is None:
            floor = middle
        else:
            dropped = middle
    found: list[tuple[int, JournalEntry]] = []
    have = floor
    while True:
        seq, received, reset, *_ = await _watch(session, have)
        if reset is not None:  # The leader has just truncated the journal.
            found = []
            have = reset[0]
            floor = have
            continue
        found += [(at, entries.decode(entry)) for at, entry in received]
        have = found[-1][0] if received else seq
        if have >= seq:
            return floor, found


async def _watch(session: Session, have: int) -> Any:
    """The leader's reply to a request for the entries after `have`."""
    router = VolumeRouter(session.cluster, session.volume)
    clock = session.cluster.clock
    give_up = clock.monotonic() + session.deadline
    attempt = 0
    while True:
        try:
            request = (session.volume, session.sid, have, 0.0)
            return await router.ask_any("vol.watch", request, timeout=2 * ATTEMPT_TIMEOUT)
        except (Fenced, VolumeDeleted):
            raise
        except DfsError as e:
            if clock.monotonic() > give_up:
                raise router.no_quorum(session.deadline, e) from e
            attempt += 1
            await router.back_off(attempt)
