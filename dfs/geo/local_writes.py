"""Keeps another site's versions out of the files that local mounts are writing.

The merge sees only committed writes. A buffered write would land on top of the arriving version,
and replace it without a conflict copy. An update therefore has three steps:

1. The worker *announces* the files in the volume (`dfs.client.data.writing.site_updates`).
2. It sends a flush through the journal, and awaits the answer of every writing session (the
   *barrier*). A session commits its buffered writes, or lists the files that it is still writing.
   From that flush on, it commits a *veto* before it buffers a write to a clean, announced file.
3. The update commits only if its files are neither listed nor vetoed, and if every writing session
   has answered. The leader validates both the vetoes and the sessions.

A write from before the flush is thus committed or listed, and a later one has a veto. If the update
commits before that veto, the mount shows the new version before it accepts the write. No delay of
any step changes this.

The leader closes an unresponsive session, as it does for a lease. That client's reintegration then
finds the changed file. Its next session answers no flush until it has the buffered writes.

The barrier does not wait for slow writes. A session whose flush is slow lists the files that are
dirty or open for writing, and only their versions wait for a later cycle. A list of over 1,024
files stands for all files.
"""

from collections.abc import Collection
from functools import partial

import trio

from dfs.base.ids import SessionId
from dfs.client.data.writing.site_updates import (
    ANNOUNCEMENT_RANGE,
    UpdateAnnouncement,
    announcement_key,
    stored_inode,
)
from dfs.client.session.requests.flushing import LEADER_WAIT
from dfs.client.session.router import ATTEMPT_TIMEOUT, VolumeRouter
from dfs.client.session.session import Session
from dfs.errors import InvalidArgument, UnknownMethod, VolumeDeleted
from dfs.geo.merge.applier import Contended
from dfs.volume import items
from dfs.volume.view import Txn
from dfs.wire.method import Method
from dfs.wire.methods import session_rpc
from dfs.wire.methods.session_rpc import ANY_INODE, FlushReply, FlushRequest

MAX_BARRIERS = 4  # in a row, for the sessions that have opened during the previous one
QUICK_BARRIER = 1.0  # seconds


async def give_up() -> None:
    """The `turn` of the worker's transactions, which do not compete with local programs."""
    raise Contended("local programs keep changing these files")


class LocalWrites:
    """The announcements of one turn, and the sessions' answers to them."""

    def __init__(self, patience: float) -> None:
        """Sessions have `patience` seconds to answer."""
        self.problems: list[str] = []  # why no file is overwritten in the rest of the turn
        self._patience = patience
        self._announced: dict[int, UpdateAnnouncement] = {}
        self._answered: frozenset[int] = frozenset()  # sessions, since the last announcement
        self._listed: set[int] = set()  # inodes

    async def prepare(self, session: Session, inos: Collection[int]) -> None:
        """Take the first two steps, unless that is done. Raises `Contended`."""
        self._require_unlisted(inos)
        if not self._announced.keys() >= {*inos}:
            self._answered = frozenset()
            if session.is_only_writer:
                return
            announce = partial(_announce, inos, session.sid)
            self._announced = await session.transact(announce, turn=give_up)
        for attempt in range(MAX_BARRIERS):
            if self._have_all_answered(session):
                return
            began = trio.current_time()
            answered = await self._barrier(session)
            # COMPAT(0.5): its mounts do not veto, so their answers should at least be recent.
            if attempt or trio.current_time() < began + QUICK_BARRIER:
                self._answered |= answered
            self._require_unlisted(inos)
        if not self._have_all_answered(session):
            self._listed.add(ANY_INODE)

    def admit(self, session: Session, txn: Txn, inos: Collection[int]) -> None:
        """Make `txn` the third step, and use up the announcements. Raises `Contended`."""
        txn.reads(items.COMPANY_KEY)
        if not self._have_all_answered(session):
            raise Contended("a new session may be writing these files")
        for ino in inos:
            if (announced := self._announced.get(ino)) is not None:
                if _is_vetoed(txn, ino, announced):
                    raise Contended("local programs have begun to write these files")
                txn.delete(announcement_key(ino))

    def note_updated(self, inos: Collection[int]) -> None:
        """Record that the transaction of `admit` has committed."""
        for ino in inos:
            self._announced.pop(ino, None)

    async def withdraw(self, session: Session) -> None:
        """Remove the announcements of the files that wait for a later turn."""
        if self._announced:
            self._announced = await session.transact(partial(_announce, (), session.sid))

    def _require_unlisted(self, inos: Collection[int]) -> None:
        if ANY_INODE in self._listed or not self._listed.isdisjoint(inos):
            raise Contended("local programs may be writing these files")

    def _have_all_answered(self, session: Session) -> bool:
        writers = session.other_writers
        return writers is not None and writers <= self._answered

    async def _barrier(self, session: Session) -> frozenset[int]:
        """Flush the sessions, and return those that have answered or ended."""
        asked = session.other_writers or frozenset()  # A later session may not get this flush.
        waiting = asked - self._answered
        router = VolumeRouter(session.cluster, session.volume)
        deadline = trio.current_time() + self._patience
        call = 0
        while waiting:
            reply = await _poll(router, FlushRequest(session.volume, call=call), session.deadline)
            call = reply.call
            silent = dict(reply.unflushed)
            for sid, inodes in reply.writing or ():
                self._listed.update(inodes)
                del silent[sid]
            waiting = waiting.intersection(silent)
            if waiting and trio.current_time() > deadline:
                self._listed.add(ANY_INODE)
                self.problems = [
                    f"files are not updated, because the client {silent[sid]} does not commit its"
                    " writes: check its log, and upgrade, stop or evict it"
                    for sid in sorted(waiting)
                ]
                break
        return asked - waiting


async def _poll(router: VolumeRouter, request: FlushRequest, deadline: float) -> FlushReply:
    async def ask(method: Method[FlushRequest, FlushReply]) -> FlushReply:
        return await router.ask_until(
            method,
            lambda: request,
            timeout=2 * ATTEMPT_TIMEOUT,
            waits=LEADER_WAIT,
            final=(InvalidArgument, UnknownMethod, VolumeDeleted),
            deadline=deadline,
        )

    try:
        return await ask(session_rpc.BARRIER)
    except UnknownMethod:  # COMPAT(0.5): its leader omits unresponsive sessions, and closes none.
        return await ask(session_rpc.FLUSH)


def _announce(inos: Collection[int], sid: SessionId, txn: Txn) -> dict[int, UpdateAnnouncement]:
    """Replace all announcements, also those that a killed worker has left."""
    txn.delete_range(*ANNOUNCEMENT_RANGE)
    announced = {}
    for ino in inos:
        if (inode := stored_inode(txn, ino)) is not None:
            announced[ino] = UpdateAnnouncement(inode.ctime, inode.dataver, sid)
            txn.put(announcement_key(ino), announced[ino].encode())
    return announced


def _is_vetoed(txn: Txn, ino: int, announced: UpdateAnnouncement) -> bool:
    if txn.get(announcement_key(ino)) != announced.encode():  # A second worker has replaced it.
        return True
    inode = stored_inode(txn, ino)
    if inode is None or inode.dataver != announced.dataver:
        return False  # The editor itself spares committed changes, and applies the rest.
    return inode.ctime != announced.ctime
