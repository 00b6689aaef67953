"""Listing clients and their locks, on a simulated cluster."""

import os
from functools import partial
from types import SimpleNamespace
from unittest import mock

import pytest
import trio

from dfs.auth.grants import Grants
from dfs.base.ids import ROOT_INO
from dfs.client.check.clients import HeldLease, evict_client, list_clients, list_locks
from dfs.client.check.lock_paths import paths_below
from dfs.client.data.filelocks import LockSpec
from dfs.client.opening import open_volume
from dfs.client.paths import read_path, write_path
from dfs.client.session.locking.lock_survey import LockSurvey
from dfs.client.session.session import open_session
from dfs.client.volumes.user_access import granted_history
from dfs.errors import DiskFull, Forbidden, FsError, InvalidArgument, NotFound, UnknownMethod
from dfs.metadata.journal.log import JournalLog
from dfs.metadata.leader.clients.client_service import ClientService
from dfs.volume.grants.evictions import client_of
from tests.sim.client_scene import lease_whole_volume, locked_file, simulated
from tests.sim.lease_stories import lease, mkdir
from tests.unit.client.history.support import CHUNKS


@simulated
async def test_locks_under_a_lease_are_listed_and_the_lease_stays(scene):
    fs = await scene.mount("holder")
    await lease_whole_volume(fs)
    await locked_file(fs, b"first")  # Its reply lends the table.
    ino, handle = await locked_file(fs, b"second", spec=LockSpec(7, start=10, end=19))
    scene.world.nursery.start_soon(fs.lock, handle, LockSpec(8))
    await trio.sleep(0.1)
    assert fs.session.locks.answers_locally(ino)
    fs.session.lock_survey.pids = {7: 107, 8: 108}
    found, unreported = await list_locks(scene.operator, scene.info, timeout=20)
    assert [(k.state, k.call, k.start, k.end, k.pid) for k in found if k.inode == ino] == [
        ("held", "fcntl", 10, 19, 107),
        ("waiting", "fcntl", 0, None, 108),
    ]
    assert (len(found), unreported) == (3, [])
    listed = (await scene.clients())["holder"]
    assert (listed.mode, listed.pid, listed.user) == ("rw", os.getpid(), "")
    assert listed.leases == (HeldLease(ROOT_INO, "write"),)
    assert fs.session.locks.answers_locally(ino)

    scene.world.network.isolate("holder")
    assert (await scene.locks())[1].keys() == {"holder"}


@simulated
async def test_a_silent_client_is_named_unless_the_leader_knows_its_locks(scene):
    holder, waiter = [await scene.mount(name, delegate=False) for name in ("holder", "waiter")]
    ino, _ = await locked_file(holder)
    handle = await waiter.open(ino, writable=True)
    scene.world.nursery.start_soon(waiter.lock, handle, LockSpec(2, flock=True))
    await trio.sleep(0.1)
    pid = os.getpid()
    assert await scene.locks() == ([("holder", "held", pid), ("waiter", "waiting", pid)], {})

    with mock.patch.object(LockSurvey, "answer", mock.AsyncMock()):  # as in release 0.3
        assert await scene.locks() == ([("holder", "held", None), ("waiter", "waiting", None)], {})

    scene.world.network.isolate("holder")
    scene.leader().crash()
    shown, unreported = await scene.locks()
    assert shown == [("waiter", "waiting", pid)]
    assert "does not know its locks" in unreported["holder"]


@simulated
async def test_a_client_with_too_many_locks_says_so(scene):
    fs = await scene.mount("many")
    for name in (b"a", b"b", b"c"):
        await locked_file(fs, name)
    with (
        mock.patch("dfs.client.session.locking.lock_survey.MAX_SURVEYED", 2),
        mock.patch("dfs.client.check.clients.MAX_SURVEYED", 2),
    ):
        shown, unreported = await scene.locks()
        _, (client,) = await list_locks(scene.operator, scene.info, timeout=20)
    assert client.truncated
    assert len(shown) == 2
    assert "more than the 2 locks" in unreported["many"]


@simulated
async def test_a_path_selects_locks_on_files_that_only_a_lease_holder_knew(scene):
    fs, _ = await scene.mount("holder", delegate=False), await scene.mount("other")
    top = await mkdir(fs, b"top")
    outside, _ = await locked_file(fs, b"topmost")
    await fs.link(outside, ROOT_INO, b"link")
    await fs.symlink(ROOT_INO, b"alias", b"top")
    fs.session._holder.subtrees._ask = True
    await lease(fs, top)
    inside, _ = await locked_file(fs, b"file", top)
    async with open_session(scene.operator, scene.info.volume_id, mode="ro") as session:
        both = inside, outside
        assert await paths_below(session, both, b"/alias") == {inside: b"/top/file"}
        assert await paths_below(session, both, b"/link") == {outside: b"/link"}
        assert len(await paths_below(session, both, b"/")) == 2
        with pytest.raises(FsError, match="No such file"):
            await paths_below(session, both, b"/absent")
        await fs.link(outside, top, b"further")
        await session.refresh()
        assert await paths_below(session, [outside], b"/top") == {outside: b"/top/further"}


@simulated
async def test_a_user_needs_a_grant_to_list_and_may_never_evict(scene):
    fs = await scene.mount("mount")
    user, volume = scene.world.connect("user"), scene.info.volume_id
    user.rpc.grants = Grants(b"1", volumes={b"another volume..": ("w", True)}, user="ann")
    for listing in (list_clients, list_locks):
        with pytest.raises(Forbidden, match="no grant"):
            await listing(user, scene.info, timeout=20)
    user.rpc.grants = Grants(b"1", volumes={volume: ("v", False)}, user="ann")
    assert [each.program for each in await list_clients(user, scene.info, timeout=20)] == ["mount"]
    assert await list_locks(user, scene.info, timeout=20) == ([], [])
    user.rpc.grants = Grants(b"1", volumes={volume: ("v", True)}, user="ann")
    with pytest.raises(Forbidden, match="operator"):
        await evict_client(user, scene.info, client_of(fs.session.name), timeout=20)


@simulated
async def test_unknown_clients_and_names_without_a_process_are_not_evicted(scene):
    fs = await scene.mount("worker", name="volume create")
    with pytest.raises(NotFound, match="there is no client v/0000000000000000"):
        await evict_client(scene.operator, scene.info, bytes(8), timeout=20)
    with pytest.raises(InvalidArgument, match="identifies no process"):
        await evict_client(scene.operator, scene.info, client_of("volume create"), timeout=20)
    await mkdir(fs, b"still works")
    assert fs.session.generation == 1


@simulated
async def test_full_disks_are_named_as_the_cause(scene):
    fs = await scene.mount("mount")
    requests = (
        partial(list_locks, scene.operator, scene.info),
        partial(evict_client, scene.operator, scene.info, client_of(fs.session.name)),
        partial(granted_history, scene.operator, scene.info.volume_id),
    )
    with mock.patch.object(JournalLog, "_write", side_effect=DiskFull("the disk is full")):
        for request in requests:
            with trio.fail_after(30), pytest.raises(FsError, match=r"no space left: .* are full"):
                await request(timeout=60)


@simulated
async def test_an_older_leader_is_named_as_the_cause(scene):
    with (
        mock.patch.object(ClientService, "sessions", side_effect=UnknownMethod),
        pytest.raises(UnknownMethod, match="upgrade all nodes"),
    ):
        await scene.clients()


@simulated
async def test_a_client_that_returns_does_not_answer_each_survey_that_it_missed(scene):
    fs = await scene.mount("absent", delegate=False)
    await locked_file(fs)
    scene.world.network.isolate("absent")
    await trio.sleep(20)
    for _ in range(20):
        await list_locks(scene.operator, scene.info, timeout=20)
    with mock.patch.object(ClientService, "note_answer", return_value=()) as answers:
        scene.world.network.heal()
        await trio.sleep(10)
    assert 1 <= answers.call_count <= 2
    assert await scene.locks() == ([("absent", "held", os.getpid())], {})


@simulated
async def test_a_closed_file_arrives_when_its_user_may_write_again(scene):
    user, volume = scene.world.connect("user"), scene.info.volume_id
    user.rpc.grants = writer = Grants(b"1", volumes={volume: ("v", True)}, user="ann")
    user.rpc.credential = SimpleNamespace(is_user=True)
    async with open_volume(user, "v", chunks=CHUNKS, delegate=True) as opened:
        fs = opened.fs
        await lease_whole_volume(fs)
        user.rpc.grants = Grants(b"1", volumes={volume: ("v", False)}, user="ann")
        await write_path(fs, b"/closed", b"content")
        await trio.sleep(30)
        with pytest.raises(FsError, match="read-only grant"):
            await read_path(fs, b"/closed")
        user.rpc.grants = writer
        await trio.sleep(10)
    assert await read_path(await scene.mount("other"), b"/closed") == b"content"
