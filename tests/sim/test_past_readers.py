"""Readers of past states are clients, on a simulated cluster."""

import errno
from dataclasses import replace
from functools import partial
from random import Random
from types import SimpleNamespace
from unittest import mock

import pytest
import trio

from dfs.auth.grants import Grants
from dfs.client.backup.sending import StreamSender
from dfs.client.backup.source import source
from dfs.client.check.clients import evict_client, list_clients
from dfs.client.history.browsing import BrowsingFileSystem
from dfs.client.opening import open_volume
from dfs.client.registry import open_registry
from dfs.client.session.session import open_session
from dfs.errors import FsError, UnknownMethod
from dfs.metadata.leader.clients.client_service import ClientService
from dfs.metadata.leader.clients.past_readers import READER_TIMEOUT
from tests.sim.client_scene import play, simulated
from tests.unit.client.history.support import CHUNKS, keep

SOON = 2.5  # seconds after which a reader follows the grants that the daemons have
CONTENT = b"salaries" * 2000


async def prepare(scene):
    """Make the snapshot `s` of the file `f`, and connect a user who may read it."""
    async with open_volume(scene.operator, "v", chunks=CHUNKS) as v:
        await v.write_bytes("f", CONTENT)
    await keep(scene.operator, "v", "s")
    alice = scene.world.connect("alice")
    alice.rpc.credential = SimpleNamespace(is_user=True)
    volumes = {scene.info.volume_id: ("v", False)}
    alice.rpc.grants = Grants(b"k", volumes=volumes, user="alice", history=frozenset({"v"}))
    return alice


def snapshot_of(cluster, **options):
    return open_volume(cluster, "v", at="s", chunks=CHUNKS, user="reader", **options)


async def listed(scene):
    return await list_clients(scene.operator, scene.info, timeout=20, readers=True)


async def error_of(call, *args):
    try:
        await call(*args)
    except (OSError, FsError) as e:
        return e.errno
    return None


async def follow_grants(scene, seed, **options):
    """Change the grant while nodes crash, and check the reads after each change."""
    random = Random(seed)
    alice = await prepare(scene)
    granted = alice.rpc.grants
    async with snapshot_of(alice, **options) as then:
        ino = (await then.fs.lookup(1, b"f")).ino
        handle = await then.fs.open(ino)
        for revoked in ({"volumes": {}}, {"history": frozenset()}):
            assert await then.fs.read(handle, 0, 8) == CONTENT[:8]
            await trio.sleep(random.uniform(0, 2))
            alice.rpc.grants = replace(granted, **revoked)
            await trio.sleep(SOON)
            assert await error_of(then.fs.read, handle, 0, 8) == errno.EACCES  # cached
            assert await error_of(then.read_bytes, "f") == errno.EACCES
            assert await error_of(then.list, "") == errno.EACCES
            alice.rpc.grants = granted
            if "volumes" in revoked:
                scene.leader().crash()
            await trio.sleep(15)
        assert await then.read_bytes("f") == CONTENT


@pytest.mark.parametrize(("seed", "hard"), [(1, False), (2, True)])
def test_a_reader_loses_and_regains_access_with_its_grant(seed, hard):
    play(partial(follow_grants, seed=seed, hard=hard), seed)


def test_a_reader_loses_access_under_a_leader_of_release_0_6():
    with mock.patch.object(ClientService, "note_reader", side_effect=UnknownMethod("vol.reader")):
        play(partial(follow_grants, seed=3), 3)


@simulated
async def test_an_open_file_in_the_snapshots_directory_closes_with_the_right(scene):
    alice = await prepare(scene)
    async with open_volume(alice, "v", mode="ro", chunks=CHUNKS, make=BrowsingFileSystem) as v:
        handle = await v.fs.open((await v.stat(".snapshots/s/f")).ino)
        await trio.sleep(SOON)
        assert [each.mode for each in await listed(scene)] == ["ro"]
        alice.rpc.grants = replace(alice.rpc.grants, history=frozenset())
        await trio.sleep(SOON)
        assert await error_of(v.fs.read, handle, 0, 8) == errno.EACCES
        assert await v.read_bytes("f") == CONTENT


@simulated
async def test_a_reader_is_listed_until_it_ends_and_blocks_nothing(scene):
    alice = await prepare(scene)
    async with snapshot_of(alice):
        await trio.sleep(0.5)
        assert [(c.program, c.user, c.mode) for c in await listed(scene)] == [
            ("reader", "alice", "past")
        ]
        assert await list_clients(scene.operator, scene.info, timeout=20) == []
        async with open_session(scene.operator, scene.info.volume_id, mode="rwx") as exclusive:
            assert await exclusive.is_last_client()
    assert await listed(scene) == []

    async with snapshot_of(alice) as then:
        scene.leader().crash()
        await trio.sleep(10)
        assert len(await listed(scene)) == 1
        scene.world.network.isolate("alice")
        await trio.sleep(READER_TIMEOUT + 1)
        assert await listed(scene) == []
        scene.world.network.heal()
        assert await then.read_bytes("f") == CONTENT


@simulated
async def test_a_reader_works_while_the_leader_does_not_answer(scene):
    alice = await prepare(scene)

    async def hang(*_, **__):
        await trio.sleep_forever()

    with mock.patch.object(ClientService, "note_reader", hang):
        async with snapshot_of(alice) as then:
            await trio.sleep(20)
            assert await then.read_bytes("f") == CONTENT


@simulated
async def test_an_evicted_reader_stops_for_good(scene):
    alice = await prepare(scene)
    async with snapshot_of(alice) as then:
        assert await then.read_bytes("f") == CONTENT
        await trio.sleep(0.5)
        (reader,) = await listed(scene)
        client = bytes.fromhex(reader.id.partition("/")[2])
        await evict_client(scene.operator, scene.info, client, timeout=20)
        await trio.sleep(SOON)
        assert await error_of(then.read_bytes, "f") == errno.EIO
        assert await listed(scene) == []


@simulated
async def test_a_send_is_listed_and_stops_when_its_administrator_is_demoted(scene):
    await prepare(scene)
    boss = scene.world.connect("boss")
    async with open_registry(boss) as volumes, source(volumes, "v", at="s", by="send") as found:
        await trio.sleep(0.5)
        assert [each.program for each in await listed(scene)] == ["send"]
        boss.rpc.grants = Grants(b"k", user="boss")
        await trio.sleep(SOON)
        sink = mock.AsyncMock()
        with pytest.raises(FsError, match="no grant"):
            await StreamSender(found.there, mock.AsyncMock(), sink, alive=found.renew).run(
                found.head
            )
        assert sink.write.await_count <= 1  # the stream's head
        boss.rpc.grants = None
