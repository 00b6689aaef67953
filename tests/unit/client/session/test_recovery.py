"""A client that succeeds a dead one, on the fake leader."""

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.session.recovery import SessionRecovery
from dfs.client.session.session import Session
from dfs.errors import UnknownMethod
from dfs.testing.client.fake_cluster import FakeLeader
from tests.unit.client.support import VOLUME, filesystem, names, new_leader


class Successor(SessionRecovery):
    def __init__(self, *before):
        self.predecessors = before
        self.asked = []
        self.named = []

    def before_open(self, nonce):
        self.asked.append(nonce)
        self.named += self.predecessors


async def dead(leader, mode):
    """The nonce of a session whose process died after a commit."""
    made = Successor()
    session = Session(leader.client(seed=1), VOLUME, mode=mode, succession=made)
    async with trio.open_nursery() as nursery:
        await nursery.start(session.run)
        nursery.cancel_scope.cancel()
    return made.asked[0]


async def test_a_successor_opens_at_once_and_names_the_dead_session_only_once():
    leader = new_leader()
    dead_nonce = await dead(leader, "rwx")
    (dead_id,) = leader.volumes[VOLUME].sessions
    successor = Successor(dead_nonce)
    start = trio.current_time()
    async with filesystem(leader, seed=2, mode="rw", succession=successor) as fs:
        assert trio.current_time() - start < 0.1
        assert successor.last_commits == ((0, dead_id, ()),)
        await fs.mkdir(ROOT_INO, b"d", 0o755)
        leader.fence(VOLUME, fs.session.sid)
        await trio.sleep(1)
        assert await names(fs, ROOT_INO) == [b"d"]
        assert len(set(successor.asked)) == 2
    assert successor.named.count(dead_nonce) == 1


async def test_a_leader_of_an_older_version_is_asked_as_before(monkeypatch):
    async def unknown(*_):
        raise UnknownMethod("vol.succeed")

    monkeypatch.setattr(FakeLeader, "_succeed", unknown)
    leader = new_leader()
    leader.heard_ago = None
    successor = Successor(await dead(leader, "rwx"))
    start = trio.current_time()

    async def silence():
        await trio.sleep(15)
        leader.volumes[VOLUME].sessions.clear()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(silence)
        async with filesystem(leader, seed=2, mode="rwx", succession=successor):
            assert 15 <= trio.current_time() - start < 16
    assert successor.last_commits == ()
    assert leader.calls["vol.succeed"] == 1


async def test_only_the_results_of_the_newest_ended_sessions_are_kept(monkeypatch):
    monkeypatch.setattr("dfs.client.session.watcher.MAX_LAST_COMMITS", 2)
    leader, successor = new_leader(), Successor()
    async with filesystem(leader, mode="rw", succession=successor) as fs:
        for _ in range(4):
            successor.predecessors = (successor.asked[-1],)
            leader.fence(VOLUME, fs.session.sid)
            await trio.sleep(5)
        assert list(fs.session._state.last_commits) == successor.asked[-3:-1]
