"""Leaders restrict users, who may run modified clients."""

import errno
from random import Random

import pytest
import trio

from dfs.auth.grants import Grants
from dfs.base.ids import ROOT_INO
from dfs.client.data.quotas.quota import read_limits, set_limits
from dfs.client.lifetime import open_filesystem
from dfs.client.registry import open_volume_by_name
from dfs.client.session.session import open_session
from dfs.errors import FsError, InvalidArgument
from dfs.metadata.leader.commit import users
from dfs.metadata.leader.commit.users import check_user
from dfs.testing.clusters.metadata_cluster import nonce
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.volume import items
from dfs.volume.effects import ADD, DELETE, DELETE_RANGE, PUT, SET
from dfs.volume.items import REG
from tests.support.protocol import vol
from tests.support.protocol.changes import patch, put, txn
from tests.support.protocol.vol import VOLUME, ScriptClient
from tests.unit.metadata.leader.routed_cluster import cluster

ALICE = Grants(b"k1", volumes={VOLUME: ("v", True)})
QUOTA = PUT, items.QUOTA_KEY, items.encode_quota(0, 0)


def alice_at(made, name="alice"):
    client = ScriptClient(made, name)
    client.endpoint.grants = ALICE
    return client


@pytest.mark.parametrize(
    "effect",
    [
        QUOTA,
        (DELETE, items.QUOTA_KEY),
        (PUT, items.COPIES_KEY, items.encode_copies(15)),
        (DELETE, items.COPIES_KEY),
        (DELETE, items.SECRET_KEY),
        (DELETE, items.USAGE_KEY),
        (PUT, items.group(items.ADMIN_INO, 99), b""),
    ],
)
def test_only_operators_may_change_settings(effect):
    with pytest.raises(InvalidArgument):
        check_user((txn(put(5)), txn(put(6), effect)))


def test_users_may_make_the_necessary_changes_to_protected_items():
    orphan = items.orphan_key(7)
    check_user(
        (
            txn(
                patch(
                    items.USAGE_KEY, (items.F_USAGE_BYTES, ADD, -5), (items.F_USAGE_INODES, ADD, 1)
                )
            ),
            txn((PUT, items.USAGE_KEY, items.encode_usage(0, 1))),
            txn((PUT, orphan, items.ORPHAN_VALUE), (DELETE, orphan)),
            txn((PUT, items.SECRET_KEY, items.encode_secret(b"s", 15, b"k"))),
        )
    )


@pytest.mark.parametrize(
    "txns", [(5,), ((),), (((), (), 5),), (((), (), (5,)),), (((), (), ((),)),)]
)
def test_invalid_effects_are_refused_with_a_reason(txns):
    with pytest.raises(InvalidArgument, match="malformed"):
        check_user(txns)


def test_a_closed_volume_takes_deletions_and_nothing_new(monkeypatch):
    monkeypatch.setattr(users, "REMOVALS", 2)
    key, closed = items.inode_key(5), users.DeleteOnlyVolume("it is full")
    extents = items.group(5, items.EXTENT)
    removed = PUT, items.orphan_key(5), items.ORPHAN_VALUE
    used = patch(items.USAGE_KEY, (items.F_USAGE_INODES, ADD, -1))
    check_user(
        (
            txn((DELETE, key), (DELETE_RANGE, extents, items.group_end(extents)), used),
            txn(patch(key, (items.F_MODE, SET, 0)), removed, removed),
        ),
        closed,
    )
    for effect in (
        put(5),
        (PUT, items.entry_key(1, 99), items.encode_entries(((b"new", 5, REG),))),
        (PUT, items.extent_key(5, 0), items.encode_inline(b"x")),
        (PUT, items.xattr_key(5, b"user.x"), items.encode_xattr(b"x")),
        (PUT, items.symlink_key(5), items.encode_symlink(b"x")),
        removed,
    ):
        with pytest.raises(InvalidArgument, match="it is full") as caught:
            check_user((txn((DELETE, key), effect),), closed)
        assert caught.value.details == (errno.EDQUOT,)


async def test_a_user_is_identified_through_any_replica():
    async with cluster() as c:
        alice, operator = alice_at(c), ScriptClient(c, "operator")
        for replica in c.map().volume_replicas(VOLUME):  # one serves, the others forward
            name = f"s{replica}"
            sid, seq, *_ = await alice.send(vol.open_session("rw", nonce(name), name=name))
            request = vol.commit(sid, txn(put(replica), QUOTA), no=1, base=seq)
            with pytest.raises(InvalidArgument, match="only operators can set the quota"):
                await alice.send_to(replica, request)
            assert (await operator.send_to(replica, request)).verdicts == (True,)


async def test_a_volume_is_closed_to_users_alone_until_it_is_open_again():
    async with cluster() as c:
        alice, operator = alice_at(c), ScriptClient(c, "operator")
        replicas = c.map().volume_replicas(VOLUME)
        sid, seq, *_ = await alice.send(vol.open_session("rw", nonce("a"), name="a"))

        async def close(*volumes):
            for replica in replicas:
                await operator.call(replica, "vol.closed", volumes)

        await close((VOLUME, "over its quota"), (b"w" * 16, "this too"))
        for replica in replicas:
            request = vol.commit(sid, txn(put(5)), no=1, base=seq)
            with pytest.raises(InvalidArgument, match="over its quota"):
                await alice.send_to(replica, request)
        request = vol.commit(sid, txn((DELETE, items.inode_key(5))), no=1, base=seq)
        assert (await alice.send(request)).verdicts == (True,)
        await close((b"w" * 16, "this too"))
        request = vol.commit(sid, txn(put(5)), no=2, base=seq)
        assert (await alice.send(request)).verdicts == (True,)


async def test_a_lone_user_works_normally():
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("v")
        alice = world.connect("alice")
        volume = (await open_volume_by_name(alice, "v")).volume_id
        alice.rpc.grants = Grants(b"k1", volumes={volume: ("v", True)})
        async with open_filesystem(alice, volume, world.make_chunk_client, warm=True) as fs:
            for n in range(5):  # under the delegation values are put, not changed
                _, handle = await fs.create(ROOT_INO, b"%d" % n, 0o644)
                await fs.write(handle, 0, b"words")
                await fs.fsync(handle)
                await fs.release(handle)
                await trio.sleep(1)
            assert fs.session.statistics()["batches"]
            await fs.unlink(ROOT_INO, b"1")
            await fs.session.commit_pending()


async def test_volume_set_explains_its_refusal_to_a_user():
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("v")
        operator, alice = world.connect("operator"), world.connect("alice")
        async with world.filesystem(operator, "v") as fs:
            volume = fs.session.volume
            await set_limits(fs.session, 1 << 30)
        alice.rpc.grants = Grants(b"k1", volumes={volume: ("v", True)})
        async with open_session(alice, volume, name="alice") as session:
            with pytest.raises(FsError, match="only operators can set") as caught:
                await set_limits(session, 0)
            assert caught.value.errno == errno.EACCES
        async with open_session(operator, volume, mode="ro") as session:
            assert await read_limits(session) == (1 << 30, 0)
