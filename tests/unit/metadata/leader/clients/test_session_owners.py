"""A restricted user can act only on the sessions that the same user opened."""

from contextlib import suppress

import pytest
import trio

from dfs.auth.grants import Grants
from dfs.base.codec import pack
from dfs.env import RequestContext
from dfs.errors import Busy, Fenced, Forbidden, InUse
from dfs.metadata.leader.clients.session_owners import label_for
from dfs.metadata.leader.routed_methods import SESSION_ARGUMENTS
from dfs.metadata.leader.routing import VolumeDispatcher
from dfs.metadata.leader.sessions import ControlState, SessionRecord, owned_label
from dfs.testing.clusters.metadata_cluster import nonce
from dfs.wire.catalogue import PROGRAM, SENDERS
from dfs.wire.methods import intent_rpc, lease_rpc, lock_rpc, session_rpc, watch_rpc
from dfs.wire.methods.session_rpc import LastCommit
from tests.support.protocol import vol
from tests.support.protocol.changes import put, txn
from tests.support.protocol.vol import VOLUME, ScriptClient
from tests.unit.metadata.leader.routed_cluster import cluster, settle_format

NONCE = nonce("first")


def user(made, name, *, writes=True, credential=b"1"):
    client = ScriptClient(made, name)
    client.endpoint.grants = Grants(credential, volumes={VOLUME: ("v", writes)}, user=name)
    return client


def requests_for(sid, seq):
    return [
        vol.open_session("ro", NONCE),
        vol.succeed("ro", NONCE, before=()),
        vol.request(session_rpc.RESUME, mode="ro", nonce=NONCE, name="", before=(), since=1),
        vol.request(session_rpc.WITHDRAW, nonce=NONCE),
        vol.commit(sid, txn(put(5)), no=1, base=seq),
        vol.watch(sid, have=seq, wait=0.0),
        vol.request(watch_rpc.FOLLOW, sid=sid, have=seq, wait=0.0, held=()),
        vol.request(watch_rpc.TAIL, sid=sid, have=seq, wait=0.0, held=(), echo=(), needs=()),
        vol.request(watch_rpc.LOOK, sid=sid, have=seq, held=()),
        vol.request(watch_rpc.CLAIM, sid=sid, have=seq, held=(), serial=0, keys=(), confirm=False),
        vol.request(watch_rpc.OMIT, sid=sid),
        vol.request(watch_rpc.ACCESSED, sid=sid, root=1, accesses=((1, 2, 1),)),
        vol.request(watch_rpc.PARTS, sid=sid, parts=((seq, sid),)),
        vol.request(session_rpc.HELD, sid=sid, seq=seq),
        vol.request_lease(sid),
        vol.return_lease(sid, epoch=1),
        vol.request(lease_rpc.LEASE, sid=sid, have=seq, step=1, roots=(5,), proof=()),
        vol.lock(sid, no=1, have=seq, whole=1),
        vol.request(lock_rpc.BORROW, sid=sid, no=1, have=seq, whole=1, asks=(), repeats=()),
        vol.request(lock_rpc.GRANTED, sid=sid, have=seq, tickets=(), wait=0.0),
        vol.request(lock_rpc.RECLAIM, sid=sid, lost=1, asks=()),
        vol.request(session_rpc.FLUSHED, sid=sid, call=1),
        vol.request(session_rpc.FROZEN, sid=sid, call=1, seq=seq),
        vol.request(session_rpc.WRITING, sid=sid, call=1, inodes=()),
        vol.request(lock_rpc.SURVEYED, sid=sid, seq=1, locks=(), gap=""),
        vol.close(sid),
    ]


async def commit(client, sid, seq):
    reply = await client.send(vol.commit(sid, txn(put(5)), no=1, base=seq))
    return reply.verdicts


def test_every_request_of_a_client_for_a_session_is_tested():
    tested = {request.method for request in requests_for(sid=1, seq=1)}
    assert tested == {m for m in SESSION_ARGUMENTS if PROGRAM in SENDERS[m]}


@pytest.mark.parametrize("failover", [False, True])
@pytest.mark.parametrize("owner", ["alice", "operator"])
async def test_every_replica_refuses_requests_for_the_session_of_another_user(owner, failover):
    async with cluster() as c:
        first = user(c, owner) if owner == "alice" else ScriptClient(c, owner)
        bob = user(c, "bob")
        await first.send(vol.sync())
        (leader,) = c.owners(VOLUME)
        name = owned_label("a name that claims an owner", "bob")
        sid, seq, *_ = await first.send_to(leader % 3 + 1, vol.open_session("rw", NONCE, name=name))
        if failover:
            c.nodes[leader].crash()
            await first.send(vol.sync())
        for node in (n for n in c.nodes if c.nodes[n].up):
            for request in requests_for(sid, seq):
                with pytest.raises(Forbidden, match="belongs to another user"):
                    await bob.send_to(node, request)
        with pytest.raises(Forbidden):  # A request that looks forwarded is checked too.
            await bob.send_to(c.owners(VOLUME)[0], vol.close(sid, hops=1))
        assert await commit(first, sid, seq) == (True,)


async def test_only_the_owner_recovers_a_session_even_with_a_new_credential():
    async with cluster() as c:
        alice, bob = user(c, "alice"), user(c, "bob")
        sid, seq, *_ = await alice.send(vol.open_session("rwx", NONCE))
        for node in c.nodes:
            with pytest.raises(InUse):
                await bob.send_to(node, vol.succeed("rw", nonce("b"), before=(NONCE,)))
            reply = await bob.send_to(node, vol.succeed("ro", nonce(node), before=(NONCE,)))
            assert reply.last_commits == ((),)
        assert await commit(alice, sid, seq) == (True,)
        alice = user(c, "alice", credential=b"2")
        reply = await alice.send(vol.succeed("rwx", nonce("next"), before=(NONCE,)))
        assert LastCommit(*reply.last_commits[0]).verdicts == (True,)
        with pytest.raises(Fenced):
            await commit(alice, sid, seq)
        assert await alice.send(vol.close(sid)) == ()


async def test_a_close_does_not_end_a_session_that_opens_while_it_waits():
    async with cluster() as c:
        alice, bob = user(c, "alice"), user(c, "bob")
        sid, *_ = await bob.send(vol.open_session("ro", NONCE))

        async def close(sid, delay):
            await trio.sleep(delay)
            with suppress(Forbidden):
                await bob.send(vol.close(sid))

        for step in range(1, 12):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(close, sid + step, step / 2000)
                opened, seq, *_ = await alice.send(vol.open_session("rw", nonce(step)))
            assert opened == sid + step
            assert await commit(alice, opened, seq) == (True,)


async def test_only_the_owner_of_a_lease_uses_its_epoch_and_logs_its_intents():
    async with cluster() as c:
        for node in c.nodes.values():
            node.node.witness._size = 512 << 10
        alice, bob = user(c, "alice"), user(c, "bob")
        other, *_ = await bob.send(vol.open_session("rw", nonce("b")))
        sid, *_ = await alice.send(vol.open_session("rw", NONCE))
        await trio.sleep(60)
        epoch, seq, *_ = await alice.send(vol.request_lease(sid))
        for node in c.nodes:
            generation, *_ = await alice.call(node, "intent.open", VOLUME, epoch)
            intent = vol.request(
                intent_rpc.LOG,
                node=node,
                generation=generation,
                after=0,
                upto=1,
                journaled=0,
                effects=pack([put(5)]),
            )
            with pytest.raises(Forbidden, match="belongs to another user"):
                await bob.call(node, "intent.open", VOLUME, epoch)
            with pytest.raises(Busy, match="not open for this user"):
                await bob.send_to(node, intent)
            await alice.send_to(node, intent)
        with pytest.raises(Fenced):
            await bob.send(vol.commit(other, txn(put(6)), no=1, base=seq, epoch=epoch))
        await bob.send(vol.return_lease(other, epoch=epoch))
        assert (await alice.send(vol.request_lease(sid))).epoch == epoch


async def test_a_writing_session_without_an_owner_is_closed_to_readers_only():
    async with cluster() as c:
        old_node = ScriptClient(c, "release 0.3")
        sid, seq, *_ = await old_node.send(vol.open_session("rw", NONCE, name="mount", hops=1))
        for node in c.nodes:
            with pytest.raises(Forbidden):
                await user(c, "bob", writes=False).send_to(node, vol.close(sid))
        assert await commit(user(c, "alice"), sid, seq) == (True,)


async def test_requests_of_users_reach_a_leader_of_an_older_release(monkeypatch):
    handlers = VolumeDispatcher.handlers
    monkeypatch.setattr(
        VolumeDispatcher,
        "handlers",
        lambda self: {name: h for name, h in handlers(self).items() if name != "vol.relay"},
    )
    async with cluster() as c:
        await settle_format(c)
        alice = user(c, "alice")
        sid, seq, *_ = await alice.send(vol.open_session("rw", NONCE, name="x" * 256))
        for node in c.nodes:
            assert (await alice.send_to(node, vol.watch(sid, have=seq, wait=0.0))).seq == seq


@pytest.mark.parametrize(("identity", "owner"), [("user root/0a", "root"), ("uid 0", "")])
def test_a_checkpoint_keeps_the_owner_in_the_fields_of_older_releases(identity, owner):
    label = label_for(RequestContext("peer", 0, 0.0, 0, None, identity), VOLUME, "mount", 0)
    encoded = ControlState({}, [SessionRecord(1, "rw", NONCE, label)], 0, 0, 0).encode()
    assert encoded[2] == ((1, "rw", NONCE, label, 0, 0, ()),)
    (session,) = ControlState.decode(encoded).sessions
    assert (session.name, session.owner) == ("mount", owner)


def test_release_0_3_recognizes_a_worker_session_although_it_has_an_owner():
    worker, user = (
        SessionRecord(1, "rw", b"nonce", owned_label("geo-replication", owner))
        for owner in ("", "alice")
    )
    assert worker.encode()[3] == "geo-replication"
    assert [SessionRecord(*each.encode()).owner for each in (worker, user)] == ["", "alice"]
