"""Reading from the journal what happened while a client had no session."""

from collections.abc import Container, Iterator
from typing import NamedTuple

from dfs.base.ids import SessionId
from dfs.client.session.recovery import LastCommit
from dfs.client.session.router import ATTEMPT_TIMEOUT, VolumeRouter
from dfs.client.session.session import Session
from dfs.volume.effects import Effect
from dfs.volume.records.entry_types import parts_in, unpack_entry
from dfs.wire.methods import session_rpc, watch_rpc

NO_COMMIT = session_rpc.LastCommit(no=0, seq=0, verdicts=())


class JournaledCommit(NamedTuple):
    """One session's part of a DATA entry."""

    seq: int
    sid: SessionId
    number: int
    results: tuple[bool, ...]
    effects: tuple[Effect, ...]


class RecentCommits(NamedTuple):
    """The commits after entry `since`, which is later than requested if the leader dropped some."""

    since: int
    commits: list[JournaledCommit]

    def by_others(self, own: Container[int], after: int) -> Iterator[bytes]:
        """The keys that sessions other than `own` have changed after an entry."""
        for commit in self.commits:
            if commit.seq > after and commit.sid not in own:
                yield from (effect[1] for effect in commit.effects)


async def read_commits(session: Session, router: VolumeRouter, since: int) -> RecentCommits:
    """Read the commits after entry `since`, up to the session's view or beyond.

    Raises `DfsError`.
    """
    found = RecentCommits(since, [])
    wanted = session.view.seq
    while since < wanted:
        request = watch_rpc.WatchRequest(session.volume, sid=session.sid, have=since, wait=0.0)
        reply = await router.ask_any(watch_rpc.WATCH, request, timeout=ATTEMPT_TIMEOUT)
        if reply.reset is not None:
            since = reply.reset.covered
            found = RecentCommits(since, [])
        for since, data in reply.entries:
            parts = parts_in(unpack_entry(data))
            found.commits.extend(JournaledCommit(since, *part) for part in parts)
    return found


def last_commit_of(sid: SessionId, since: int, recent: RecentCommits) -> LastCommit:
    """Return the last commit of a closed session after entry `since`, or `NO_COMMIT`.

    Returns () if the leader has dropped the entries that would tell.
    """
    for commit in reversed(recent.commits):
        if commit.sid == sid and commit.seq > since:
            return session_rpc.LastCommit(no=commit.number, seq=commit.seq, verdicts=commit.results)
    return NO_COMMIT if recent.since <= since else ()
