"""The restore of one keyspace into the running cluster."""

import contextlib
import itertools
import math
from random import Random

import pytest
import trio
import trio.lowlevel

from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.cluster.keyspace_access import wider_access
from dfs.admin.backups.cluster.keyspace_restore import KeyspaceRestore
from dfs.auth.grants import Grants
from dfs.client.keys.store import open_store
from dfs.client.kv import BLIND
from dfs.client.registry import SEALED_KEY
from dfs.cluster.keyspaces import ACTIVE, TYPES, Keyspace
from dfs.errors import (
    AlreadyExists,
    Forbidden,
    InvalidArgument,
    KeyspaceChanged,
    NotFound,
    Unreachable,
)
from tests.unit.admin.backups.cluster_site import cluster, make_target
from tests.unit.client.keys.world import before_request

full = pytest.mark.full
target = pytest.fixture(make_target)


class KeyspaceSite:
    def __init__(self, operator, keys):
        self.operator, self.keys, self.warnings = operator, keys, []

    async def restore(self, prefix, new=None, at=-1, identities=None, via=None):
        target, (keys, volumes) = self.operator.target, via or (self.keys, self.operator.volumes)
        backup = (await target.backups())[at]
        identities = target.keys if identities is None else identities
        chunks, warn = self.operator.chunks, self.warnings.append
        restore = KeyspaceRestore(keys, volumes, target.store, backup, identities, chunks, warn)
        return await restore.run(prefix, new or prefix)

    async def contents(self, prefix):
        return {
            entry.key[len(prefix) :]: (entry.type, entry.values, [*map(bool, entry.expires)])
            async for entry in self.keys.scan(prefix)
        }

    async def is_killed(self, prefix, new, is_fatal):
        """Restore, and cut the client off for good before a request for which `is_fatal` holds."""
        world = self.operator.world
        client, killed = world.connect("doomed"), trio.CancelScope()
        send = client.rpc.call

        async def call(address, method, *args, **options):
            if not killed.cancel_called and is_fatal(method, *args[:1]):
                killed.cancel()
            if killed.cancel_called and method.startswith("kv."):
                await trio.lowlevel.checkpoint()
                raise Unreachable("the process is dead")
            return await send(address, method, *args, **options)

        client.rpc.call = call
        async with open_store(client) as keys:
            with killed:
                await self.restore(prefix, new, via=(keys, self.operator.volumes))
        return killed.cancel_called


@contextlib.asynccontextmanager
async def running(target):
    async with cluster(target, 1) as site, open_store(site.volumes.cluster) as keys:
        await site.add_policy()
        yield KeyspaceSite(site, keys)


async def test_a_dropped_keyspace_returns_and_live_keys_are_never_overwritten(target):
    async with running(target) as site:
        keys = site.keys
        await keys.create_keyspace(b"n/", "counter")
        await keys.increment(b"n/k", 5)
        await site.operator.back_up()
        await keys.increment(b"n/k")
        await keys.put(b"plain/k", b"live")
        for prefix in (b"n/", b"n/sub/", b"n", b"plain/"):
            with pytest.raises(AlreadyExists, match="never overwritten"):
                await site.restore(b"n/", prefix)
        assert (await keys.get(b"n/k")).value == b"6"
        await keys.drop_keyspace(b"n/")
        await site.restore(b"n/")
        assert (await keys.increment(b"n/k", 2), site.warnings) == (7, [])
        await site.restore(b"n/")
        assert (await keys.get(b"n/k")).value == b"7"
        assert "already restored" in site.warnings[0]


async def test_a_drop_fails_the_backup_or_the_restore_that_it_interrupts(target):
    async with running(target) as site, open_store(site.operator.world.connect("other")) as other:
        keys = site.keys
        await keys.create_keyspace(b"a/", "lww")
        await keys.put(b"a/k", b"v")
        await site.operator.back_up()

        def is_scan(method, args):
            return method == "kv.scan" and "keyspace" in args[4]

        before_request(keys, is_scan, other.drop_keyspace, b"a/")
        assert "keyspace a/ was dropped" in (await site.operator.back_up()).error
        assert len(await target.backups()) == 1

        before_request(keys, lambda _, args: args[1:2] == (b"a/k",), other.drop_keyspace, b"a/")
        with pytest.raises(KeyspaceChanged, match="keyspace a/ was dropped"):
            await site.restore(b"a/")
        assert await site.contents(b"a/") == {}


@full
async def test_a_backup_names_a_keyspace_that_is_dropped_before_its_turn_and_omits_it(target):
    async with running(target) as site, open_store(site.operator.world.connect("other")) as other:
        for prefix in (b"a/", b"b/"):
            await site.keys.create_keyspace(prefix, "lww")

        def is_scan(method, args):
            return method == "kv.scan" and "keyspace" in args[4]

        before_request(site.keys, is_scan, other.drop_keyspace, b"b/")
        outcome = await site.operator.back_up()
        assert outcome.result == "cluster"
        assert "keyspace b/ is left out" in outcome.warnings[0]
        with pytest.raises(NotFound, match="but has a/:"):
            await site.restore(b"b/")


@full
async def test_a_restored_cluster_gets_no_keys_of_a_keyspace_that_is_dropped_meanwhile(target):
    async with running(target) as site:
        for prefix in (b"a/", b"b/"):
            await site.keys.create_keyspace(prefix, "lww")
            await site.keys.put(prefix + b"k", b"v")
        await site.operator.back_up()
    async with (
        cluster(target, 2) as new,
        open_store(new.volumes.cluster) as keys,
        open_store(new.world.connect("other")) as other,
    ):
        before_request(keys, lambda _, args: args[1:2] == (b"a/k",), other.drop_keyspace, b"a/")
        assert "keyspace a/ was dropped" in (await new.restore()).errors[0]
        await other.create_keyspace(b"a/", "lww")
        report = await new.restore()
        assert report.errors == []
        assert "keyspace a/ is not restored" in report.warnings[0]
        assert [entry.key async for entry in keys.scan()] == [b"b/k"]


async def test_each_repeat_of_the_restore_of_a_damaged_strict_keyspace_fails(target):
    async with running(target) as site:
        await site.keys.create_keyspace(b"a/", "strict")
        for n in range(3):
            await site.keys.put(b"a/%d" % n, Random(n).randbytes(300_000))
        await site.operator.back_up()
    objects = target.store.objects
    name = max(objects, key=lambda name: len(objects[name]))
    objects[name] = objects[name][:400_000] + bytes(100) + objects[name][400_100:]
    # The first cluster still has the chunks, and would repair the backup.
    async with cluster(target, 2) as new, open_store(new.volumes.cluster) as keys:
        site = KeyspaceSite(new, keys)
        assert await site.is_killed(b"a/", b"a/", lambda method, *_: method == "kv.define")
        for _ in range(2):
            assert "found intact in backup" in (await site.restore(b"a/")).errors[0]


@full
async def test_every_type_is_restored_under_another_prefix_and_its_own(target):
    async with running(target) as site:
        keys = site.keys
        for kind in TYPES:
            await keys.create_keyspace(f"{kind}/".encode(), kind, ttl=9000, quota=1 << 20)
        await keys.create_keyspace(b"ordered/", "lww", separator=b":", level="one")
        for key in (b"siblings/k", b"lww/k", b"strict/k", b"ordered/a:1", b"strict/" + b"x" * 1000):
            await keys.put(key, bytes(5000))
        await keys.put(b"siblings/k", bytes(5000), context=BLIND, ttl=math.inf)
        await keys.put(b"lww/" + b"x" * 1000, b"")
        await keys.increment(b"counter/k", -7)
        await keys.add(b"set/k", b"a", b"b")
        await keys.change_keyspace(b"lww/", quota=100)  # less than it holds
        await site.operator.back_up()
        with pytest.raises(Forbidden, match="--identity"):
            await site.restore(b"set/", b"x/", identities=AgeIdentities())
        with pytest.raises(NotFound, match="but has counter/, lww/"):
            await site.restore(b"set")
        for prefix in (b"lww/", b"strict/"):
            with pytest.raises(InvalidArgument, match="shorter prefix"):
                await site.restore(prefix, b"y" * 100)
        assert (await keys.find_keyspaces(b"y"), len(await site.operator.volumes.list())) == ([], 1)

        for old, *_ in await keys.keyspaces():
            saved = await site.contents(old.prefix)
            await keys.drop_keyspace(old.prefix)
            for prefix in (b"copy-" + old.prefix, old.prefix):
                assert (await site.restore(old.prefix, prefix)).errors == []
                assert await site.contents(prefix) == saved
                ((new, *_),) = await keys.keyspaces(prefix)
                for name in ("type", "level", "ttl", "quota", "separator"):
                    assert getattr(new, name) == getattr(old, name)
        for prefix in (b"strict/", b"copy-strict/"):
            await keys.drop_keyspace(prefix)
        assert (await site.operator.volumes.list(), site.warnings) == ([], [])


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["counter", "strict"])
async def test_a_restore_that_is_killed_at_any_request_can_be_repeated(target, kind):
    async with running(target) as site:
        keys = site.keys
        await keys.create_keyspace(b"a/", kind)
        for name in (b"a/1", b"a/a/1", b"a/a/a/1", *(b"a/k%d" % n for n in range(3))):
            await (keys.put(name, name) if kind == "strict" else keys.increment(name, len(name)))
        saved = await site.contents(b"a/")
        await site.operator.back_up()
        await keys.drop_keyspace(b"a/")
        for fatal in itertools.count():
            changes = itertools.count()

            def is_fatal(method, *_, fatal=fatal, changes=changes):
                return method in ("kv.put", "kv.define", "vol.commit") and next(changes) == fatal

            was_killed = await site.is_killed(b"a/", b"a/a/", is_fatal)
            assert (await site.restore(b"a/", b"a/a/")).errors == []
            assert await site.contents(b"a/a/") == saved
            await keys.drop_keyspace(b"a/a/")
            assert await site.operator.volumes.list() == []
            if not was_killed:
                break
        assert fatal > 10


@full
async def test_a_continued_restore_keeps_and_names_what_programs_have_written(target):
    async with running(target) as site:
        keys = site.keys
        await keys.create_keyspace(b"a/", "lww")
        await keys.put(b"a/k", b"saved")
        await site.operator.back_up()
        await keys.drop_keyspace(b"a/")
        assert await site.is_killed(b"a/", b"a/", lambda _, args=(): args[1:2] == (b"a/k",))
        await keys.put(b"a/k", b"live")
        await site.operator.back_up()
        with pytest.raises(AlreadyExists, match=f"--at {(await target.backups())[0].name}"):
            await site.restore(b"a/")
        await site.restore(b"a/", at=0)
        assert (await keys.get(b"a/k")).values == (b"live",)
        assert "1 key during the restore, such as b'a/k'" in site.warnings[0]


@full
async def test_an_encrypted_keyspace_stays_encrypted_and_new_readers_are_named(
    target, tmp_path, monkeypatch
):
    (key := tmp_path / "vault.key").write_text("correct horse battery staple 1234567890")
    key.chmod(0o600)
    monkeypatch.setenv("DFS_KEY_FILE", str(key))
    async with running(target) as site:
        await site.operator.volumes.create("vault", {"encrypt": True})
        await site.keys.create_keyspace(b"pins/", "strict", volume="vault")
        await site.keys.put(b"pins/a", b"4711")
        await site.operator.own.put(b"user/eve", Grants(b"1", read_keys=(b"public/",)).encode())
        await site.operator.back_up()
        restored = (await site.restore(b"pins/", b"public/pins/")).keyspace
        assert (await site.keys.get(b"public/pins/a")).value == b"4711"
        assert SEALED_KEY in (await site.operator.volumes.find(restored.volume)).params
        assert "user eve can read keys in public/pins/" in site.warnings[0]


@pytest.mark.parametrize(
    ("before", "now", "verb"),
    [
        ({"keys": (b"",)}, {"keys": (b"",)}, None),
        ({"keys": (b"old/a",)}, {"keys": (b"old/a", b"new/a/b", b"other")}, None),
        ({"keys": (b"old/a",)}, {"keys": (b"new/",)}, "write"),
        ({"read_keys": (b"old/",)}, {"keys": (b"n",)}, "write"),
        ({"keys": (b"old/a",)}, {"read_keys": (b"new/b",)}, "read"),
        (None, {"read_keys": (b"",)}, "read"),
    ],
)
def test_only_a_user_who_gains_access_is_named(before, now, verb):
    old, new = (Keyspace(b"", ACTIVE, prefix, "lww") for prefix in (b"old/", b"new/"))
    saved = {} if before is None else {"u": Grants(b"", **before)}
    found = wider_access(old, saved, new, {"u": Grants(b"", **now)})
    assert [text.split()[3] for text in found] == ([verb] if verb else [])
