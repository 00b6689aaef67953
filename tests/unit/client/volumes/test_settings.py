"""A volume's settings belong to the volume: no operation on a past state brings old ones back."""

import contextlib
import errno
from dataclasses import replace
from random import Random

import pytest

from dfs.base.ids import ROOT_INO
from dfs.client import encryption, rollback
from dfs.client.backup import increment, source
from dfs.client.backup.following import SETTINGS_KEY
from dfs.client.backup.format import StreamWriter
from dfs.client.session.session import open_session
from dfs.client.session.view.fixed import FixedSession
from dfs.client.snapshots import (
    clone_volume,
    create_snapshot,
    delete_snapshot,
    find_snapshot,
    list_snapshots,
)
from dfs.client.volumes import settings
from dfs.client.volumes.settings import VolumeSettings, read_settings
from dfs.errors import Forbidden, FsError, InUse, InvalidArgument
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.volume import items
from dfs.volume.directory_quotas import MAX_QUOTAS, DirectoryQuota, encode_quotas
from tests.unit.client.backup.streams import reading, registry, send, take
from tests.unit.client.support import names

pytestmark = pytest.mark.full


def key(name):
    """A SECRET item that is never unwrapped."""
    return items.encode_secret(name, 1, name)


OLD = VolumeSettings(1 << 20, 0, 0, key(b"old"))
NEW = VolumeSettings(50 << 20, 100, 2, key(b"new"))


class Site:
    """A cluster with the volume "v", and short ways to change and inspect its volumes."""

    def __init__(self, world, volumes):
        self.world, self.volumes = world, volumes

    async def session(self, volume):
        return open_session(self.volumes.cluster, (await self.volumes.find(volume)).volume_id)

    async def set(self, volume, wanted):
        async with await self.session(volume) as session:
            await session.transact(lambda txn: wanted.write(txn, session.params))

    async def settings(self, volume):
        async with await self.session(volume) as session:
            return await read_settings(session)

    async def mkdir(self, volume, name):
        async with self.world.filesystem(self.volumes.cluster, volume) as fs:
            await fs.mkdir(ROOT_INO, name.encode(), 0o755)

    async def files(self, volume):
        async with self.world.filesystem(self.volumes.cluster, volume) as fs:
            return sorted(name.decode() for name in await names(fs, ROOT_INO))

    async def snapshots(self, volume):
        return sorted(state.name for state in await list_snapshots(self.volumes, volume))

    async def day(self, name):
        await self.mkdir("v", name)
        return await create_snapshot(self.volumes, "v", name)

    async def stream(self, name, since=""):
        return (await send(self.world, "v", at=name, since=since)).all()

    async def copy(self, name, since=""):
        return await take(self.world, "copy", await self.stream(name, since))


@contextlib.asynccontextmanager
async def new_site():
    async with make_whole_cluster(Random(1)) as world, registry(world) as volumes:
        await volumes.create("v", OLD.in_params({}))
        made = Site(world, volumes)
        await made.day("d1")
        yield made


async def test_a_rollback_keeps_the_settings_even_if_it_is_interrupted(monkeypatch):
    async with new_site() as site:

        async def then_killed(*args, **options):
            await real(*args, **options)
            raise ConnectionError

        await site.set("v", NEW)
        await site.mkdir("v", "later")
        real = rollback.replace_tree
        monkeypatch.setattr(rollback, "replace_tree", then_killed)
        with pytest.raises(ConnectionError):
            await rollback.roll_back(site.volumes, "v", "d1")
        assert (await site.files("v"), await site.settings("v")) == (["d1"], NEW)


async def test_directory_quotas_follow_the_source_until_they_are_changed_on_the_copy():
    def quotas(size):
        most = (DirectoryQuota((1 << 60) + n, 1 << 31, size, 1 << 40) for n in range(MAX_QUOTAS))
        return OLD._replace(directory_quotas=encode_quotas(most))

    async with new_site() as site:
        await site.set("v", quotas(1 << 40))
        await site.copy("d1")
        assert await site.settings("copy") == quotas(1 << 40)
        await site.day("d2")
        await site.set("v", quotas(2 << 40))
        await site.copy("d2", since="d1")
        assert await site.settings("copy") == quotas(2 << 40)
        await site.set("copy", OLD)
        await site.day("d3")
        await site.copy("d3", since="d2")
        assert await site.settings("copy") == OLD


async def test_a_clone_of_a_snapshot_gets_the_present_settings():
    async with new_site() as site:
        await site.set("v", NEW)
        state = await find_snapshot(site.volumes, "v", "d1")
        info = await clone_volume(site.volumes, "v", "clone", state)
        assert await site.settings("clone") == VolumeSettings().changed(info.params) == NEW
        await clone_volume(site.volumes, "v", "small", state, params={"quota_bytes": 5})
        assert await site.settings("small") == NEW._replace(quota_bytes=5)


async def test_a_past_state_opens_with_the_present_key_only(monkeypatch, tmp_path):
    async with new_site() as site:
        monkeypatch.setattr(encryption, "_COST", 8)
        monkeypatch.delenv("DFS_KEY_COMMAND", raising=False)
        monkeypatch.setenv("DFS_KEY_FILE", str(tmp_path / "key"))
        monkeypatch.setattr("trio.to_thread.run_sync", _inline)
        await site.set("v", OLD._replace(secret=encryption.wrap(bytes(32), b"first")))
        state, info = await site.day("d2"), await site.volumes.find("v")
        await site.set("v", OLD._replace(secret=encryption.wrap(bytes(32), b"second")))
        past = FixedSession(
            site.volumes.cluster, info.volume_id, info.params, state.root, state.seq
        )
        (tmp_path / "key").write_text("first")
        with pytest.raises(Forbidden):
            await encryption.unlock(past)
        (tmp_path / "key").write_text("second")
        assert await encryption.unlock(past) is not None


async def _inline(work, *args):
    return work(*args)


async def test_without_the_present_only_unencrypted_snapshots_can_be_used(monkeypatch):
    async with new_site() as site:

        async def no_quorum(*_, **__):
            raise FsError("no quorum", errno.EIO)

        await site.volumes.create("plain", {"quota_bytes": 7})
        state = await create_snapshot(site.volumes, "plain", "s")
        monkeypatch.setattr(settings, "force_checkpoint", no_quorum)
        await clone_volume(site.volumes, "plain", "rescued", state)
        assert await site.settings("rescued") == VolumeSettings(7)
        with pytest.raises(FsError):
            await site.stream("d1")


async def test_a_copy_follows_its_source_and_does_not_count_as_changed():
    async with new_site() as site:
        await site.set("v", NEW)
        await site.copy("d1")
        assert await site.settings("copy") == NEW
        for number in (2, 3):
            await site.day(f"d{number}")
            wanted = VolumeSettings(number << 30, 0, 0, key(b"%d" % number))
            await site.set("v", wanted)
            await site.copy(f"d{number}", f"d{number - 1}")
            assert await site.settings("copy") == wanted
        assert await site.snapshots("copy") == ["d1", "d2", "d3"]


async def test_settings_made_on_the_copy_are_kept():
    async with new_site() as site:
        await site.copy("d1")
        await site.set("copy", OLD._replace(quota_bytes=9 << 20, secret=key(b"own")))
        await site.set("v", NEW)
        await site.day("d2")
        assert (await site.copy("d2", "d1")).before == ""
        assert await site.settings("copy") == NEW._replace(quota_bytes=9 << 20, secret=key(b"own"))


async def test_a_stream_written_before_a_rekey_does_not_undo_it():
    async with new_site() as site:
        await site.day("d2")
        early = await site.stream("d2", "d1")
        await site.set("v", NEW)
        await site.copy("d1")
        await take(site.world, "copy", early)
        assert (await site.files("copy"), await site.settings("copy")) == (["d1", "d2"], NEW)


async def test_streams_without_settings_bring_those_of_their_trees(monkeypatch):
    """As 7bc1a43 writes them."""
    async with new_site() as site:
        monkeypatch.setattr(source, "settings_params", lambda *_: {})
        await site.set("v", NEW)
        await site.day("d2")
        await site.copy("d1")
        assert await site.settings("copy") == OLD
        await site.copy("d2", "d1")
        assert await site.settings("copy") == NEW


async def test_invalid_settings_in_a_stream_are_refused():
    async with new_site() as site:
        head = await reading(await site.stream("d1")).head()
        good = head.params[SETTINGS_KEY]
        for wrong in (7, {}, good | {"copies": 99}, good | {"secret": b"x"}, good | {"seq": "1"}):
            bad = b"".join(
                StreamWriter().head(replace(head, params={**head.params, SETTINGS_KEY: wrong}))
            )
            with pytest.raises(InvalidArgument, match="invalid settings"):
                await take(site.world, "copy", bad)


async def test_no_repeated_increment_changes_the_copy():
    async with new_site() as site:
        await site.copy("d1")
        await site.day("d2")
        await site.day("d3")
        d2, d3 = await site.stream("d2", "d1"), await site.stream("d3", "d2")
        for stream in (d2, d3):
            assert (await take(site.world, "copy", stream)).applied
        await site.mkdir("copy", "mine")
        for stream in (d2, d3):
            assert not (await take(site.world, "copy", stream)).applied
        await delete_snapshot(site.volumes, "copy", "d2")  # as retention does
        assert not (await take(site.world, "copy", d2)).applied
        assert await site.files("copy") == ["d1", "d2", "d3", "mine"]
        assert await site.snapshots("copy") == ["d1", "d2", "d3"]


async def test_a_repeated_empty_increment_leaves_a_copy_alone_that_is_in_use():
    async with new_site() as site:
        await site.copy("d1")
        await create_snapshot(site.volumes, "v", "d2")
        empty = await site.stream("d2", "d1")
        assert (await take(site.world, "copy", empty)).applied
        async with await site.session("copy"):
            assert not (await take(site.world, "copy", empty)).applied


async def test_of_two_increments_that_had_to_wait_the_newer_is_applied():
    async with new_site() as site:
        await site.copy("d1")
        await site.day("d2")
        await site.day("d3")
        await site.set("v", NEW)
        d2, d3 = await site.stream("d2", "d1"), await site.stream("d3", "d2")
        async with await site.session("copy"):
            for stream in (d2, d3):
                with pytest.raises(InUse):
                    await take(site.world, "copy", stream)
        assert [(await take(site.world, "copy", s)).applied for s in (d2, d3, d2)] == [0, 1, 0]
        assert (await site.files("copy"), await site.settings("copy")) == (["d1", "d2", "d3"], NEW)


async def test_a_copy_still_follows_after_its_receiver_was_killed(monkeypatch):
    async with new_site() as site:

        async def then_killed(*args, **options):
            await rollback.roll_back(*args, **options)
            raise ConnectionError

        await site.copy("d1")
        await site.day("d2")
        await site.set("v", NEW)
        with monkeypatch.context() as patch:
            patch.setattr(increment, "roll_back", then_killed)
            with pytest.raises(ConnectionError):
                await site.copy("d2", "d1")
        await site.day("d3")
        await site.set("v", newest := VolumeSettings(1 << 40, 5000, 1, key(b"newest")))
        await site.copy("d3", "d2")
        assert await site.settings("copy") == newest
