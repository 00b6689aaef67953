"""Exclusive sessions: in `LeaderCore`, and by the clock on three real metadata nodes."""

import pytest
import trio

from dfs.errors import Busy, DfsError, Fenced, InUse, InvalidArgument
from dfs.metadata.leader.clients.exclusion import Excluded
from dfs.metadata.leader.commit.requests import Checkpoint, Close, GrantLease, Open
from dfs.metadata.leader.leases import write_lease
from dfs.metadata.leader.sessions import ControlState
from dfs.volume import entries
from tests.support.protocol import vol
from tests.support.protocol.changes import put, txn
from tests.support.protocol.vol import VOLUME
from tests.unit.metadata.leader.lease_client import Client, cluster, replicas_of
from tests.unit.metadata.leader.lease_journal import Journal

ALONE = {"rw": ("rwx",), "rwx": ("rw", "rwx"), "ro": ()}


# ------------------------------------------------------------------------------------- the core


@pytest.mark.parametrize("there", ALONE)
@pytest.mark.parametrize("asked", ALONE)
def test_session_modes_exclude_each_other_as_specified(there, asked):
    j = Journal(sessions=0)
    assert j.ask(Open(sid=1, mode=there, nonce=b"1", name="first")) == 1
    answer = j.ask(Open(sid=2, mode=asked, nonce=b"2", name="second"))
    if asked in ALONE[there]:
        assert isinstance(answer, Excluded)
        assert [s.name for s in answer.rivals] == ["first"]
        assert list(j.core.sessions) == [1]
    else:
        assert answer == 2
    assert j.again().control_state(0) == j.core.control_state(0)


def test_a_resent_open_finds_its_exclusive_session():
    j = Journal(sessions=0)
    assert j.ask(Open(sid=1, mode="rwx", nonce=b"1", name="")) == 1
    assert j.ask(Open(sid=2, mode="rwx", nonce=b"1", name="")) == 1
    assert list(j.core.sessions) == [1]


def test_the_end_of_an_exclusive_session_lets_others_in():
    j = Journal(sessions=0)
    j.ask(Open(sid=1, mode="rwx", nonce=b"1", name=""))
    assert j.ask(Close(sids=(1,))) == ()
    assert j.ask(Open(sid=2, mode="rw", nonce=b"2", name="")) == 2
    assert isinstance(j.commit(txn(), sid=1, no=1, base=j.core.seq, epoch=0), Fenced)


def test_an_exclusive_session_commits_and_may_have_the_delegation():
    j = Journal(sessions=0)
    j.ask(Open(sid=1, mode="rwx", nonce=b"1", name=""))
    assert j.ask(GrantLease(sid=1)) == 1
    assert j.commit(txn(), sid=1, no=1, base=0, epoch=1).verdicts == (True,)


def test_an_excluded_client_does_not_recall_the_write_lease():
    j = Journal(sessions=0)
    j.ask(Open(sid=1, mode="rwx", nonce=b"1", name=""))
    j.ask(GrantLease(sid=1))
    assert isinstance(j.ask(Open(sid=2, mode="rw", nonce=b"2", name="")), Excluded)
    assert isinstance(j.ask(Open(sid=3, mode="rwx", nonce=b"3", name="")), Excluded)
    assert isinstance(j.ask(Open(sid=4, mode="ro", nonce=b"4", name="")), write_lease.Delegated)


def test_a_checkpoint_carries_that_a_session_is_exclusive():
    j = Journal(sessions=0)
    j.ask(Open(sid=1, mode="rwx", nonce=b"1", name="db"))
    covered = j.core.seq
    j.ask(Checkpoint(covered=covered, root=b"r", tree_bytes=0))
    (session,) = ControlState.decode(entries.decode(j.log[-1]).body[2]).sessions
    assert (session.mode, session.writes) == ("rwx", True)
    j.core = j.again(covered)
    assert isinstance(j.ask(Open(sid=2, mode="rw", nonce=b"2", name="")), Excluded)


# ------------------------------------------------------------------------------------ the clock


async def until_open(client, mode):
    """Seconds until an open succeeds."""
    start = trio.current_time()
    while True:
        try:
            await client.open(mode)
        except InUse, Busy:
            await trio.sleep(0.2)
        else:
            return trio.current_time() - start


async def test_the_refusal_names_the_holder_and_what_to_do():
    async with cluster() as c:
        a = await Client(c, "the database").open("rwx")
        await a.watch(wait=0)
        for mode in ("rw", "rwx"):
            with pytest.raises(
                InUse, match=r"exclusively by .*the database.*unmount it there"
            ) as e:
                await Client(c, f"b{mode}").open(mode)
            assert e.value.details[0] == a.sid
            assert 0 <= e.value.details[1] < 1
        await Client(c, "reader").open("ro")


async def test_a_writer_keeps_an_exclusive_session_out():
    async with cluster() as c:
        a = await Client(c, "writer").open()
        with pytest.raises(InUse, match=r"exclusively, session .*writer.* for writing.*unmount"):
            await Client(c, "b").open("rwx")
        await a.ask(vol.close(a.sid))
        await Client(c, "b").open("rwx")


@pytest.mark.parametrize("there", ["rw", "rwx"])
@pytest.mark.parametrize("holds", [False, True])
async def test_an_unresponsive_session_is_displaced_and_fenced(there, holds):
    async with cluster() as c:
        a = await Client(c, "a").open(there)
        await a.watch(wait=0)
        if holds:
            await a.hold()
        b = Client(c, "b")
        waited = await until_open(b, "rwx")
        assert write_lease.SESSION_TIMEOUT - 0.5 < waited < write_lease.SESSION_TIMEOUT + 2
        with pytest.raises(Fenced):
            await a.watch(wait=0)
        with pytest.raises(Fenced):
            await a.commit(txn(put(5)), epoch=int(holds))
        with pytest.raises(InUse):
            await Client(c, "c").open("rw")


@pytest.mark.full
async def test_a_session_with_heartbeats_keeps_others_out():
    async with cluster() as c, trio.open_nursery() as nursery:
        a = await Client(c, "a").open("rwx")
        nursery.start_soon(a.beat, 40)
        with trio.move_on_after(35):
            await until_open(Client(c, "b"), "rw")
            pytest.fail("two writers")
        assert (await a.commit(txn(put(5)))).verdicts == (True,)


@pytest.mark.full
async def test_a_new_leader_gives_the_holder_a_full_timeout():
    async with cluster() as c:
        a = await Client(c, "a").open("rwx")
        await trio.sleep(write_lease.SESSION_TIMEOUT - 2)
        c.nodes[replicas_of(c)[0]].crash()
        b = Client(c, "b")
        start = trio.current_time()
        while True:
            try:
                answer = await b.raw.send_to(
                    replicas_of(c)[1], vol.open_session("rw", b"b" * 16, name="b"), timeout=6.0
                )
            except InUse as e:
                assert e.details == (a.sid, None)  # noqa: PT017 - the others are not of interest
                await trio.sleep(0.2)
            except DfsError:
                await trio.sleep(0.2)
            else:
                break
        assert answer.sid != a.sid
        assert trio.current_time() - start > write_lease.SESSION_TIMEOUT


async def test_a_session_with_a_pending_close_counts_as_being_fenced():
    async with cluster() as c:
        a = await Client(c, "a").open("rwx")
        core = c.nodes[replicas_of(c)[0]].node.homes.find(VOLUME).current_term().core
        core.submit(Close(sids=(a.sid,)))
        assert core.is_being_fenced(a.sid)
        core.retract()
        assert not core.is_being_fenced(a.sid)


async def test_other_modes_are_refused():
    async with cluster() as c:
        with pytest.raises(InvalidArgument, match="rwx"):
            await Client(c, "a").open("w")
