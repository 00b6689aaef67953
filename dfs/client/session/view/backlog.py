"""Reading all journal entries that the leader still has, including those before the view's tree."""

from dfs.client.session.router import ATTEMPT_TIMEOUT, VolumeRouter
from dfs.client.session.session import Session
from dfs.errors import Fenced, VolumeDeleted
from dfs.volume import entries
from dfs.volume.entries import JournalEntry
from dfs.wire.methods import watch_rpc


async def read_backlog(session: Session) -> tuple[int, list[tuple[int, JournalEntry]]]:
    """Return `(floor, entries)` with all entries after `floor`, in order.

    The leader keeps at least the entries since the second newest checkpoint; a binary search finds
    the exact floor. Raises `Fenced`, `VolumeDeleted`, or `FsError` EIO.
    """
    dropped = -1
    floor = session.view.root_seq
    while floor - dropped > 1:
        middle = (dropped + floor) // 2
        reply = await _watch(session, middle)
        if reply.reset is None:
            floor = middle
        else:
            dropped = middle
    found: list[tuple[int, JournalEntry]] = []
    have = floor
    while True:
        reply = await _watch(session, have)
        if reply.reset is not None:  # The leader has just truncated the journal.
            found = []
            have = reply.reset.covered
            floor = have
            continue
        found += [(at, entries.decode(entry)) for at, entry in reply.entries]
        have = found[-1][0] if reply.entries else reply.seq
        if have >= reply.seq:
            return floor, found


async def _watch(session: Session, have: int) -> watch_rpc.WatchReply:
    """The leader's reply to a request for the entries after `have`."""
    router = VolumeRouter(session.cluster, session.volume)
    return await router.ask_until(
        watch_rpc.WATCH,
        lambda: watch_rpc.WatchRequest(session.volume, sid=session.sid, have=have, wait=0.0),
        timeout=2 * ATTEMPT_TIMEOUT,
        final=(Fenced, VolumeDeleted),
        deadline=session.deadline,
    )
