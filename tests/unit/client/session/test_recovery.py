"""A client that takes the place of one that died; on the fake home."""

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.session.recovery import SessionRecovery
from dfs.client.session.session import Session
from dfs.errors import UnknownMethod
from dfs.testing.client.fake_cluster import FakeLeader
from tests.unit.client.support import VOLUME, filesystem, names, new_home


class Heir(SessionRecovery):
    def __init__(self, *before):
        self.predecessors = before
        self.asked = []

    def before_open(self, nonce):
        self.asked.append(nonce)


async def dead(home, mode):
    """The nonce of a session whose process died after a commit."""
    made = Heir()
    session = Session(home.client(seed=1), VOLUME, mode=mode, succession=made)
    async with trio.open_nursery() as nursery:
        await nursery.start(session.run)
        nursery.cancel_scope.cancel()
    return made.asked[0]


async def test_a_successor_opens_at_once_and_names_the_dead_session_only_once():
    home = new_home()
    heir = Heir(await dead(home, "rwx"))
    start = trio.current_time()
    async with filesystem(home, seed=2, mode="rw", succession=heir) as fs:
        assert trio.current_time() - start < 0.1
        assert heir.last_commits == ((0, 0, ()),)
        await fs.mkdir(ROOT_INO, b"d", 0o755)
        home.fence(VOLUME, fs.session.sid)
        await trio.sleep(1)
        assert await names(fs, ROOT_INO) == [b"d"]
        assert len(set(heir.asked)) == 2
    assert (home.calls["vol.succeed"], home.calls["vol.open"]) == (1, 2)


async def test_a_leader_of_an_older_version_is_asked_as_before(monkeypatch):
    async def unknown(*_):
        raise UnknownMethod("vol.succeed")

    monkeypatch.setattr(FakeLeader, "_succeed", unknown)
    home = new_home()
    home.heard_ago = None
    heir = Heir(await dead(home, "rwx"))
    start = trio.current_time()

    async def silence():
        await trio.sleep(15)
        home.volumes[VOLUME].sessions.clear()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(silence)
        async with filesystem(home, seed=2, mode="rwx", succession=heir):
            assert 15 <= trio.current_time() - start < 16
    assert heir.last_commits == ()
    assert home.calls["vol.succeed"] == 1


async def test_only_the_results_of_the_newest_ended_sessions_are_kept(monkeypatch):
    monkeypatch.setattr("dfs.client.session.watcher.MAX_LAST_COMMITS", 2)
    home, heir = new_home(), Heir()
    async with filesystem(home, mode="rw", succession=heir) as fs:
        for _ in range(4):
            heir.predecessors = (heir.asked[-1],)
            home.fence(VOLUME, fs.session.sid)
            await trio.sleep(5)
        assert list(fs.session._state.last_commits) == heir.asked[-3:-1]
