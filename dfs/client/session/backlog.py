"""The journal of a volume as far back as its home has it: further than sessions need it."""

from typing import Any

from dfs.client.session.router import ATTEMPT_TIMEOUT, VolumeRouter
from dfs.client.session.session import Session
from dfs.errors import DfsError, Fenced, VolumeDeleted
from dfs.volume import entries
from dfs.volume.entries import JournalEntry


async def read_backlog(session: Session) -> tuple[int, list[tuple[int, JournalEntry]]]:
    """(floor, all entries after it up to now, in order).

    A home keeps the journal back to the checkpoint before the newest one, at least.  Raises
    `Fenced`, `VolumeDeleted`, `FsError` EIO.
    """
    gone, floor = -1, session.view.root_seq
    while floor - gone > 1:
        middle = (gone + floor) // 2
        _, _, reset, *_ = await _watch(session, middle)
        if reset is None:
            floor = middle
        else:
            gone = middle
    found: list[tuple[int, JournalEntry]] = []
    have = floor
    while True:
        seq, received, reset, *_ = await _watch(session, have)
        if reset is not None:  # it has just been shortened
            found, have = [], reset[0]
            floor = have
            continue
        found += [(at, entries.decode(entry)) for at, entry in received]
        have = found[-1][0] if received else seq
        if have >= seq:
            return floor, found


async def _watch(session: Session, have: int) -> Any:
    """What a home says of the entries after `have`."""
    homes, clock = VolumeRouter(session.cluster, session.volume), session.cluster.clock
    give_up, attempt = clock.monotonic() + session.deadline, 0
    while True:
        try:
            request = (session.volume, session.sid, have, 0.0)
            return await homes.ask_any("vol.watch", request, timeout=2 * ATTEMPT_TIMEOUT)
        except (Fenced, VolumeDeleted):
            raise
        except DfsError as e:
            if clock.monotonic() > give_up:
                raise homes.no_quorum(session.deadline, e) from e
            attempt += 1
            await homes.back_off(attempt)
