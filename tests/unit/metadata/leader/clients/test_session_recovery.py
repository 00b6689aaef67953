"""Sessions that take the place of others: in `LeaderCore`, and on three real metadata nodes.

After a client process dies, its *successor* opens a session and names its predecessors by their
nonces. `Succeed` then ends a predecessor, passes on its write lease, and returns the outcome of its
last commit, or () if that session is unknown. In the core tests, session n has the nonce b"n", and
`j.again()` is another replica's core after it has read the journal. `holds` says whether the
predecessor has the write lease. The mode "rwx" is exclusive.
"""

import pytest
import trio

from dfs.errors import Fenced, InUse, InvalidArgument
from dfs.metadata.leader.clients.exclusion import Excluded
from dfs.metadata.leader.clients.spent_nonces import MAX_SPENT_NONCES
from dfs.metadata.leader.commit.requests import Checkpoint, Close, Delete, GrantLease, Open, Succeed
from dfs.metadata.leader.leases.write_lease import Delegated
from dfs.metadata.leader.sessions import MAX_PREDECESSORS
from dfs.testing.clusters.metadata_cluster import nonce
from dfs.volume import entries
from dfs.volume.records.entry_types import closed_by, typed_entry
from dfs.wire.methods.session_rpc import LastCommit
from tests.support.protocol import vol
from tests.support.protocol.changes import lease_revoked, put, txn
from tests.support.protocol.vol import VOLUME
from tests.unit.metadata.leader.lease_client import Client, cluster, replicas_of
from tests.unit.metadata.leader.lease_journal import Journal, RootLease


def open_successor(sid, *before, mode="rw"):
    return Open(sid, mode, b"%d" % sid, "", before)


# ------------------------------------------------------------------------------------- the core


@pytest.mark.parametrize("holds", [False, True])
def test_one_entry_ends_a_session_and_transfers_its_state_to_the_successor(holds):
    j = Journal(sessions=1)
    if holds:
        j.ask(GrantLease(sid=1))
    j.commit(txn(put(7)), sid=1, no=5, base=0, epoch=int(holds))
    written = j.core.seq
    moved = []
    j.core.on_succeeded.append(lambda *both: moved.append((*both, list(j.core.sessions))))
    assert j.ask(open_successor(2, b"1")) == 2
    assert j.core.sessions.keys() == {1, 2}
    assert j.ask(Succeed(sid=2, nonce=b"1")) == LastCommit(no=5, seq=written, verdicts=(True,))
    assert moved == [(1, 2, [2])]
    assert j.core.sessions.keys() == {2}
    assert j.state == (RootLease(epoch=2, holder=2) if holds else RootLease(epoch=0, holder=0))
    assert isinstance(j.commit(txn(put(8)), sid=1, no=6, base=written, epoch=int(holds)), Fenced)
    assert j.commit(txn(put(8)), sid=2, no=1, base=written, epoch=2 * holds).verdicts == (True,)
    for core in (j.again(), j.core):  # A repeated request gets the same reply at any replica.
        j.core = core
        assert j.ask(Succeed(sid=2, nonce=b"1")) == LastCommit(no=5, seq=written, verdicts=(True,))
    assert j.again().control_state(0) == j.core.control_state(0)


def test_older_replicas_derive_the_same_state_from_recovery_entries():
    j = Journal(sessions=1)
    j.ask(open_successor(2, b"1"))
    j.ask(Succeed(sid=2, nonce=b"1"))
    j.ask(GrantLease(sid=2))
    j.ask(open_successor(3, b"2"))
    j.ask(Succeed(sid=3, nonce=b"2"))
    close, revocation = (entries.decode(j.log[i]) for i in (-4, -1))
    assert (close.kind, close.body[0]) == (entries.CLOSE, (1,))
    assert entries.marked(close) < 0
    assert not entries.flushes(close)
    assert revocation.kind == entries.DELEGATION
    assert revocation.body == lease_revoked(epoch=2, closed=2, successor=3)
    assert [closed_by(typed_entry(e)) for e in (close, revocation)] == [(1,), (2,)]


def test_a_late_request_of_the_dead_process_counts_as_long_as_its_session_is_open():
    j = Journal(sessions=1)
    j.commit(txn(put(7)), sid=1, no=1, base=0)
    j.ask(open_successor(2, b"1"))
    seq, _ = j.commit(txn(put(8)), sid=1, no=2, base=j.core.seq)
    assert j.ask(Succeed(sid=2, nonce=b"1")) == LastCommit(no=2, seq=seq, verdicts=(True,))


def test_a_successor_is_excluded_like_any_other_session():
    j = Journal(sessions=0)
    j.ask(Open(sid=1, mode="rwx", nonce=b"1", name=""))
    assert isinstance(j.ask(open_successor(2, b"?")), Excluded)
    assert j.ask(open_successor(3, b"?", b"1", mode="rwx")) == 3
    j.ask(Succeed(sid=3, nonce=b"1"))
    j.ask(GrantLease(sid=3))
    assert isinstance(j.ask(open_successor(4, b"1", mode="ro")), Delegated)
    assert j.ask(open_successor(5, b"3", mode="ro")) == 5
    assert j.ask(Succeed(sid=5, nonce=b"3"))
    assert j.state == RootLease(epoch=2, holder=0)  # a read-only session does not need it


def test_a_session_that_is_being_replaced_counts_as_being_fenced():
    j = Journal(sessions=1)
    j.ask(open_successor(2, b"1"))
    j.core.submit(Succeed(sid=2, nonce=b"1"))
    assert j.core.is_being_fenced(1)
    assert not j.core.is_being_fenced(2)


def test_closed_sessions_have_no_recorded_outcome():
    j = Journal(sessions=1)
    j.ask(Close(sids=(1,)))
    j.ask(open_successor(2, b"1"))
    assert j.ask(Succeed(sid=2, nonce=b"1")) == ()
    assert j.ask(Succeed(sid=7, nonce=b"2")) == ()
    assert j.ask(Succeed(sid=2, nonce=b"2")) == ()
    assert j.core.sessions.keys() == {2}


@pytest.mark.parametrize("leader", ["same", "from the journal", "from a checkpoint"])
@pytest.mark.parametrize("ending", ["succession", "expiry"])
def test_a_late_open_of_an_ended_session_does_not_hide_its_last_commit(ending, leader):
    j = Journal(sessions=1)
    seq, _ = j.commit(txn(put(7)), sid=1, no=1, base=0)
    j.ask(open_successor(2, b"1"))
    j.ask(Succeed(sid=2, nonce=b"1") if ending == "succession" else Close(sids=(1,)))
    if leader == "from the journal":
        j.core = j.again()
    elif leader == "from a checkpoint":
        j.ask(Checkpoint(covered=j.core.seq, root=b"r", tree_bytes=0))
        rebuilt = j.again(j.core.covered)
        assert rebuilt.params == j.core.params
        j.core = rebuilt
    late = j.ask(Open(sid=3, mode="rw", nonce=b"1", name=""))
    assert j.ask(Succeed(sid=2, nonce=b"1")) in ((), LastCommit(no=1, seq=seq, verdicts=(True,)))
    assert isinstance(late, Fenced)


def test_a_resent_open_succeeds_if_its_session_has_ended_without_a_commit():
    j = Journal(sessions=1)
    j.ask(Close(sids=(1,)))
    assert j.ask(Open(sid=2, mode="rw", nonce=b"1", name="")) == 2


def test_only_the_newest_spent_nonces_are_kept():
    j = Journal(sessions=MAX_SPENT_NONCES + 1)
    for sid in list(j.core.sessions):
        j.commit(txn(put(sid)), sid=sid, no=1, base=j.core.seq)
        j.ask(Close(sids=(sid,)))
    assert b"1" not in j.core.spent_nonces
    assert b"2" in j.core.spent_nonces


@pytest.mark.parametrize("from_checkpoint", [False, True])
def test_the_outcome_of_a_late_open_names_its_own_session(from_checkpoint):
    j = Journal(sessions=MAX_SPENT_NONCES + 1)
    for sid in list(j.core.sessions):
        j.commit(txn(put(sid)), sid=sid, no=1, base=j.core.seq)
        j.ask(Close(sids=(sid,)))
    assert j.ask(Open(sid=100, mode="rw", nonce=b"1", name="")) == 100
    if from_checkpoint:
        j.ask(Checkpoint(covered=j.core.seq, root=b"r", tree_bytes=0))
        j.core = j.again(j.core.covered)
    j.ask(open_successor(101, b"1"))
    outcome = j.ask(Succeed(sid=101, nonce=b"1"))
    assert outcome.is_of(100)
    assert not outcome.is_of(1)


def test_the_outcome_from_an_older_leader_is_accepted():
    assert LastCommit(no=0, seq=0, verdicts=()).is_of(1)


def test_no_session_is_recovered_on_a_deleted_volume():
    j = Journal(sessions=1)
    j.ask(Delete(sid=9, name="operator", force=True))
    end = j.core.deletion.nonce
    assert j.ask(Succeed(sid=1, nonce=end)) == ()
    assert j.core.deletion is not None


def test_outcomes_of_predecessors_are_bounded_and_survive_chains_of_recoveries():
    j = Journal(sessions=1)
    for sid in range(2, 30):
        j.commit(txn(put(sid)), sid=sid - 1, no=sid, base=j.core.seq)
        j.ask(open_successor(sid, b"%d" % (sid - 1)))
        j.ask(Succeed(sid=sid, nonce=b"%d" % (sid - 1)))
    assert len(j.core.sessions[29].predecessors) == MAX_PREDECESSORS
    assert LastCommit(*j.ask(Succeed(sid=29, nonce=b"27"))).no == 28
    j.ask(Checkpoint(covered=j.core.seq, root=b"r", tree_bytes=0))
    j.core = j.again(j.core.covered)  # a checkpoint does not carry it
    assert j.ask(Succeed(sid=29, nonce=b"27")) == ()


# ------------------------------------------------------------------------------------- the nodes


class Successor(Client):
    """A client that starts after the crash of its predecessor."""

    async def succeed(self, *before, mode="rw", at=None):
        names = tuple(nonce(name) for name in before)
        answer = await self.ask(
            vol.succeed(mode, nonce(self.name), name=self.name, before=names), at=at
        )
        self.sid = answer.sid
        self.seq = answer.seq
        return answer.last_commits


@pytest.mark.parametrize("mode", ["rw", "rwx"])
@pytest.mark.parametrize("holds", [False, True])
async def test_a_successor_does_not_wait(mode, holds):
    async with cluster() as c:
        a = await Client(c, "a").open(mode)
        await a.watch(wait=0)
        if holds:
            await a.hold()
        await a.commit(txn(put(5)), epoch=int(holds))
        b, start = Successor(c, "b"), trio.current_time()
        ((no, _, verdicts),) = await b.succeed("a", mode=mode, at=replicas_of(c)[1])
        assert trio.current_time() - start < 0.5
        assert (no, verdicts) == (a.no, (True,))
        assert b.sid != a.sid
        with pytest.raises(Fenced):
            await a.commit(txn(put(6)), epoch=int(holds))
        lease = (await b.watch(wait=0)).lease
        assert (lease.epoch, lease.holder) == ((2, b.sid) if holds else (0, 0))
        assert (await b.commit(txn(put(6)))).verdicts == (True,)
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
        answer = await b.raw.send(vol.succeed("rwx", nonce("b"), name="b", before=(nonce("a"),)))
        assert trio.current_time() - start < 10
        assert crashed == [[a.sid, answer.sid]]
        assert answer.last_commits == (LastCommit(no=0, seq=a.sid, verdicts=()),)
        with pytest.raises(Fenced):
            await a.commit(txn(put(6)), epoch=1, at=replicas_of(c)[1])


async def test_the_number_of_sessions_replaced_at_once_is_limited():
    async with cluster() as c:
        with pytest.raises(InvalidArgument, match="up to 16"):
            await Successor(c, "b").succeed(*map(str, range(17)))
