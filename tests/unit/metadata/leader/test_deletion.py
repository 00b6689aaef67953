"""Volume deletion in `LeaderCore`, and on three real metadata nodes."""

import pytest
import trio

from dfs.errors import Fenced, InUse, InvalidArgument, VolumeDeleted
from dfs.metadata.leader import service
from dfs.metadata.leader.clients.exclusion import Excluded
from dfs.metadata.leader.commit.requests import Checkpoint, Close, Delete, GrantLease, Open
from dfs.metadata.leader.leases import write_lease
from tests.support.protocol import vol
from tests.support.protocol.changes import put, txn
from tests.support.protocol.vol import VOLUME
from tests.unit.metadata.leader.lease_client import Client, cluster, replicas_of
from tests.unit.metadata.leader.lease_journal import Journal

# ------------------------------------------------------------------------------------- the core


def together(j, *requests):
    """Outcomes of requests that arrive at the same moment."""
    for request in requests:
        j.core.submit(request)
    answers = {}
    while len(answers) < len(requests):
        formed = j.core.form_batch(1000)
        answers |= dict(formed.answers)
        if formed.payload is not None:
            answers |= j.learn(formed.payload)
    return [answers[request] for request in requests]


@pytest.mark.parametrize("mode", ["rw", "ro", "rwx"])
def test_an_open_and_a_concurrent_deletion_do_not_both_succeed(mode):
    j = Journal(sessions=0)
    opened, refused = together(
        j, Open(sid=1, mode=mode, nonce=b"1", name="web"), Delete(sid=2, name="me")
    )
    assert opened == 1
    assert [s.name for s in refused.rivals] == ["web"]
    j = Journal(sessions=0)
    deleted, refused = together(
        j, Delete(sid=2, name="me"), Open(sid=1, mode=mode, nonce=b"1", name="web")
    )
    assert deleted == 2
    assert isinstance(refused, VolumeDeleted)
    assert list(j.core.sessions) == [2]


def test_a_deletion_is_permanent():
    j = Journal(sessions=0)
    assert j.ask(Delete(sid=1, name="me")) == 1
    assert j.ask(Delete(sid=2, name="she")) == 1
    assert j.ask(Close(sids=(1,))) == ()
    covered = j.core.seq
    j.ask(Checkpoint(covered=covered, root=b"r", tree_bytes=0))
    for start in (0, covered):
        j.core = j.again(start)
        assert isinstance(j.ask(Open(sid=3, mode="ro", nonce=b"3", name="")), VolumeDeleted)


def test_a_forced_deletion_does_not_recall_the_write_lease():
    j = Journal(sessions=1)
    j.ask(GrantLease(sid=1))
    assert isinstance(j.ask(Delete(sid=2, name="me")), Excluded)
    assert j.ask(Delete(sid=2, name="me", force=True)) == 2
    assert isinstance(j.ask(Open(sid=3, mode="ro", nonce=b"3", name="")), VolumeDeleted)


# ------------------------------------------------------------------------------ the metadata nodes


async def delete(c, *, force=False, at=0):
    return await Client(c, "deleter").ask(
        vol.delete(force=force, by="an operator"), at=replicas_of(c)[at]
    )


async def test_a_volume_in_use_is_kept_and_its_users_are_named():
    async with cluster() as c:
        a, b = await Client(c, "mount /a on web1").open(), await Client(c, "reader").open("ro")
        for at in (0, 1):  # at every replica
            with pytest.raises(
                InUse, match=r"in use by mount /a on web1, last seen .*; reader"
            ) as e:
                await delete(c, at=at)
            assert e.value.details[0] == a.sid
        assert (await a.commit(txn(put(5)))).verdicts == (True,)
        await a.ask(vol.close(a.sid))
        await b.ask(vol.close(b.sid))
        assert await delete(c, at=1) == ()


async def test_all_replicas_report_a_deleted_volume_at_once():
    async with cluster() as c:
        a = await Client(c, "a").open()
        await a.hold()
        assert await delete(c, force=True) == ()
        began = trio.current_time()
        for ask in (a.watch, lambda: a.commit(txn(put(5)), epoch=1)):
            with pytest.raises(Fenced, match="deleted by an operator"):
                await ask()
        for replica in replicas_of(c):
            with pytest.raises(VolumeDeleted, match="deleted by an operator"):
                await a.raw.send_to(replica, vol.open_session("rw", b"n" * 16), timeout=6.0)
        assert trio.current_time() - began < 1
        assert await delete(c) == ()
        c.nodes[replicas_of(c)[0]].crash()
        with pytest.raises(VolumeDeleted):
            await Client(c, "b").open()


async def test_a_crashed_client_keeps_a_volume_for_a_moment_only():
    async with cluster() as c:
        await Client(c, "crashed").open()
        began = trio.current_time()
        while True:
            try:
                await delete(c)
                break
            except InUse:
                await trio.sleep(0.2)
        assert trio.current_time() - began < write_lease.SESSION_TIMEOUT + 2


async def test_sessions_that_a_deletion_left_open_are_closed(monkeypatch):
    monkeypatch.setattr(service, "EXPIRY_LOOK", 1.0)
    async with cluster() as c:
        a = await Client(c, "a").open()
        replica = c.nodes[replicas_of(c)[0]].node.homes.find(VOLUME)
        await replica.current_term().execute(Delete(sid=99, name="who died then", force=True))
        await trio.sleep(3)
        with pytest.raises(Fenced, match="deleted by who died then"):
            await a.watch()


@pytest.mark.parametrize("args", [(1, "me"), (True, b"me"), (True, "x" * 300)])
async def test_malformed_delete_requests_are_refused(args):
    async with cluster() as c:
        with pytest.raises(InvalidArgument, match=r"vol\.delete\(volume, force, name, hops\): "):
            await Client(c, "a").ask(vol.VolumeRequest("vol.delete", args))
