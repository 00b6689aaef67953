"""Sessions that take the place of others: in `LeaderCore`, and on three real metadata nodes."""

import pytest
import trio

from dfs.errors import Fenced, InUse, InvalidArgument
from dfs.metadata.leader.exclusion import Excluded
from dfs.metadata.leader.requests import Checkpoint, Close, Delete, GrantLease, Open, Succeed
from dfs.metadata.leader.sessions import MAX_PREDECESSORS
from dfs.metadata.leader.write_lease import Delegated
from dfs.testing.clusters.metadata_cluster import nonce
from dfs.volume import entries
from tests.unit.metadata.leader.lease_client import VOLUME, Client, cluster, replicas_of, txn
from tests.unit.metadata.leader.lease_journal import Journal, put
from tests.unit.metadata.leader.lease_journal import txn as core_txn


def open_successor(sid, *before, mode="rw"):
    return Open(sid, mode, b"%d" % sid, "", before)


# ------------------------------------------------------------------------------------- the core


@pytest.mark.parametrize("holds", [False, True])
def test_one_entry_ends_a_session_and_transfers_its_state_to_the_successor(holds):
    j = Journal(1)
    if holds:
        j.ask(GrantLease(1))
    j.commit(1, 5, 0, core_txn(put(7)), epoch=int(holds))
    written = j.core.seq
    moved = []
    j.core.on_succeeded.append(lambda *both: moved.append((*both, list(j.core.sessions))))
    assert j.ask(open_successor(2, b"1")) == 2
    assert j.core.sessions.keys() == {1, 2}
    assert j.ask(Succeed(2, b"1")) == (5, written, (True,))
    assert moved == [(1, 2, [2])]
    assert j.core.sessions.keys() == {2}
    assert j.state == ((2, 2) if holds else (0, 0))
    assert isinstance(j.commit(1, 6, written, core_txn(put(8)), epoch=int(holds)), Fenced)
    assert j.commit(2, 1, written, core_txn(put(8)), epoch=2 * holds)[1] == (True,)
    for core in (j.again(), j.core):  # A repeated request gets the same reply at any replica.
        j.core = core
        assert j.ask(Succeed(2, b"1")) == (5, written, (True,))
    assert j.again().control_state(0) == j.core.control_state(0)


def test_older_replicas_derive_the_same_state_from_recovery_entries():
    j = Journal(1)
    j.ask(open_successor(2, b"1"))
    j.ask(Succeed(2, b"1"))
    j.ask(GrantLease(2))
    j.ask(open_successor(3, b"2"))
    j.ask(Succeed(3, b"2"))
    close, revocation = (entries.decode(j.log[i]) for i in (-4, -1))
    assert (close.kind, close.body[0]) == (entries.CLOSE, (1,))
    assert entries.marked(close) < 0
    assert not entries.flushes(close)
    assert (revocation.kind, revocation.body) == (entries.DELEGATION, (2, 3, 2))
    assert [entries.closed(e) for e in (close, revocation)] == [(1,), (2,)]


def test_a_late_request_of_the_dead_process_counts_as_long_as_its_session_is_open():
    j = Journal(1)
    j.commit(1, 1, 0, core_txn(put(7)))
    j.ask(open_successor(2, b"1"))
    seq, _ = j.commit(1, 2, j.core.seq, core_txn(put(8)))
    assert j.ask(Succeed(2, b"1")) == (2, seq, (True,))


def test_a_successor_is_excluded_like_any_other_session():
    j = Journal(0)
    j.ask(Open(1, "rwx", b"1", ""))
    assert isinstance(j.ask(open_successor(2, b"?")), Excluded)
    assert j.ask(open_successor(3, b"?", b"1", mode="rwx")) == 3
    j.ask(Succeed(3, b"1"))
    j.ask(GrantLease(3))
    assert isinstance(j.ask(open_successor(4, b"1", mode="ro")), Delegated)
    assert j.ask(open_successor(5, b"3", mode="ro")) == 5
    assert j.ask(Succeed(5, b"3"))
    assert j.state == (2, 0)  # a read-only session does not need it


def test_a_session_that_is_being_replaced_counts_as_being_fenced():
    j = Journal(1)
    j.ask(open_successor(2, b"1"))
    j.core.submit(Succeed(2, b"1"))
    assert j.core.is_being_fenced(1)
    assert not j.core.is_being_fenced(2)


def test_closed_sessions_have_no_recorded_outcome():
    j = Journal(1)
    j.ask(Close((1,)))
    j.ask(open_successor(2, b"1"))
    assert j.ask(Succeed(2, b"1")) == ()
    assert j.ask(Succeed(7, b"2")) == ()
    assert j.ask(Succeed(2, b"2")) == ()
    assert j.core.sessions.keys() == {2}


def test_no_session_is_recovered_on_a_deleted_volume():
    j = Journal(1)
    j.ask(Delete(9, "operator", force=True))
    end = j.core.deletion.nonce
    assert j.ask(Succeed(1, end)) == ()
    assert j.core.deletion is not None


def test_outcomes_of_predecessors_are_bounded_and_survive_chains_of_recoveries():
    j = Journal(1)
    for sid in range(2, 30):
        j.commit(sid - 1, sid, j.core.seq, core_txn(put(sid)))
        j.ask(open_successor(sid, b"%d" % (sid - 1)))
        j.ask(Succeed(sid, b"%d" % (sid - 1)))
    assert len(j.core.sessions[29].predecessors) == MAX_PREDECESSORS
    assert j.ask(Succeed(29, b"27"))[0] == 28
    j.ask(Checkpoint(j.core.seq, b"r", 0))
    j.core = j.again(j.core.covered)  # a checkpoint does not carry it
    assert j.ask(Succeed(29, b"27")) == ()


# ------------------------------------------------------------------------------------- the nodes


class Successor(Client):
    """A client that starts after the crash of its predecessor."""

    async def succeed(self, *before, mode="rw", at=None):
        names = tuple(nonce(name) for name in before)
        answer = await self.ask("succeed", mode, nonce(self.name), self.name, names, at=at)
        self.sid, self.seq = answer[:2]
        return answer[-1]


@pytest.mark.parametrize("mode", ["rw", "rwx"])
@pytest.mark.parametrize("holds", [False, True])
async def test_a_successor_does_not_wait(mode, holds):
    async with cluster() as c:
        a = await Client(c, "a").open(mode)
        await a.watch(wait=0)
        if holds:
            await a.hold()
        await a.commit(txn(5), epoch=int(holds))
        b, start = Successor(c, "b"), trio.current_time()
        ((no, _, verdicts),) = await b.succeed("a", mode=mode, at=replicas_of(c)[1])
        assert trio.current_time() - start < 0.5
        assert (no, verdicts) == (a.no, (True,))
        assert b.sid != a.sid
        with pytest.raises(Fenced):
            await a.commit(txn(6), epoch=int(holds))
        assert (await b.watch(wait=0))[-1][:2] == ((2, b.sid) if holds else (0, 0))
        assert (await b.commit(txn(6)))[2] == (True,)
        if mode == "rwx":
            with pytest.raises(InUse):
                await Client(c, "c").open("rw")


async def test_the_next_leader_resumes_a_recovery_with_two_open_sessions():
    async with cluster() as c:
        a = await Client(c, "a").open("rwx")
        await a.watch(wait=0)
        await a.hold()
        b = Successor(c, "b")
        core = c.nodes[replicas_of(c)[0]].node.homes.find(VOLUME).current_term().core
        form = core._form_control

        def crash(request, now, formed):
            if isinstance(request, Succeed):
                crashed.append(sorted(core.sessions))
                c.nodes[replicas_of(c)[0]].crash()
            else:
                form(request, now, formed)

        crashed = []
        core._form_control = crash
        start = trio.current_time()
        answer = await b.raw.ask("vol.succeed", VOLUME, "rwx", nonce("b"), "b", (nonce("a"),))
        assert trio.current_time() - start < 10
        assert crashed == [[a.sid, answer[0]]]
        assert answer[-1] == ((0, 0, ()),)
        with pytest.raises(Fenced):
            await a.commit(txn(6), epoch=1, at=replicas_of(c)[1])


async def test_the_number_of_sessions_replaced_at_once_is_limited():
    async with cluster() as c:
        with pytest.raises(InvalidArgument, match="up to 16"):
            await Successor(c, "b").succeed(*map(str, range(17)))
