"""A restricted user can act only on the sessions that the same user opened."""

from contextlib import suppress

import pytest
import trio

from dfs.auth.grants import Grants
from dfs.base.codec import pack
from dfs.env import RequestContext
from dfs.errors import Busy, Fenced, Forbidden, InUse
from dfs.metadata.leader.routing import VolumeDispatcher
from dfs.metadata.leader.session_owners import SESSION_ARGUMENTS, label_for
from dfs.metadata.leader.sessions import ControlState, SessionRecord, owned_label
from dfs.testing.clusters.metadata_cluster import RawVolumeClient, nonce
from dfs.wire.catalogue import PROGRAM, SENDERS
from tests.unit.metadata.leader.routed_cluster import VOLUME, cluster, put, txn

NONCE = nonce("first")


def user(made, name, *, writes=True, credential=b"1"):
    client = RawVolumeClient(made, name)
    client.endpoint.grants = Grants(credential, volumes={VOLUME: ("v", writes)}, user=name)
    return client


def requests_for(sid, seq):
    return {
        "vol.open": ("ro", NONCE, ""),
        "vol.succeed": ("ro", NONCE, "", ()),
        "vol.resume": ("ro", NONCE, "", (), 1),
        "vol.withdraw": (NONCE,),
        "vol.commit": (sid, 1, seq, seq, (txn([put(5)]),), 0),
        "vol.watch": (sid, seq, 0.0),
        "vol.follow": (sid, seq, 0.0, ()),
        "vol.tail": (sid, seq, 0.0, (), (), ()),
        "vol.look": (sid, seq, ()),
        "vol.claim": (sid, seq, (), 0, (), False),
        "vol.omit": (sid,),
        "vol.parts": (sid, ((seq, sid),)),
        "vol.held": (sid, seq),
        "vol.delegate": (sid,),
        "vol.return": (sid, 1),
        "vol.lease": (sid, seq, 1, (5,), ()),
        "vol.lock": (sid, 1, seq, 1, ()),
        "vol.granted": (sid, seq, (), 0.0),
        "vol.reclaim": (sid, 1, ()),
        "vol.flushed": (sid, 1),
        "vol.surveyed": (sid, 1, (), ""),
        "vol.close": (sid,),
    }


async def commit(client, sid, seq):
    return (await client.ask("vol.commit", VOLUME, *requests_for(sid, seq)["vol.commit"]))[2]


def test_every_request_of_a_client_for_a_session_is_tested():
    assert requests_for(1, 1).keys() == {m for m in SESSION_ARGUMENTS if PROGRAM in SENDERS[m]}


@pytest.mark.parametrize("failover", [False, True])
@pytest.mark.parametrize("owner", ["alice", "operator"])
async def test_every_replica_refuses_requests_for_the_session_of_another_user(owner, failover):
    async with cluster() as c:
        first = user(c, owner) if owner == "alice" else RawVolumeClient(c, owner)
        bob = user(c, "bob")
        await first.ask("vol.sync", VOLUME)
        (leader,) = c.owners(VOLUME)
        name = owned_label("a name that claims an owner", "bob")
        sid, seq, *_ = await first.call(leader % 3 + 1, "vol.open", VOLUME, "rw", NONCE, name)
        if failover:
            c.nodes[leader].crash()
            await first.ask("vol.sync", VOLUME)
        for node in (n for n in c.nodes if c.nodes[n].up):
            for method, args in requests_for(sid, seq).items():
                with pytest.raises(Forbidden, match="belongs to another user"):
                    await bob.call(node, method, VOLUME, *args)
        with pytest.raises(Forbidden):  # A request that looks forwarded is checked too.
            await bob.call(c.owners(VOLUME)[0], "vol.close", VOLUME, sid, 1)
        assert await commit(first, sid, seq) == (True,)


async def test_only_the_owner_recovers_a_session_even_with_a_new_credential():
    async with cluster() as c:
        alice, bob = user(c, "alice"), user(c, "bob")
        sid, seq, *_ = await alice.ask("vol.open", VOLUME, "rwx", NONCE, "")
        for node in c.nodes:
            with pytest.raises(InUse):
                await bob.call(node, "vol.succeed", VOLUME, "rw", nonce("b"), "", (NONCE,))
            reply = await bob.call(node, "vol.succeed", VOLUME, "ro", nonce(node), "", (NONCE,))
            assert reply[-1] == ((),)
        assert await commit(alice, sid, seq) == (True,)
        alice = user(c, "alice", credential=b"2")
        reply = await alice.ask("vol.succeed", VOLUME, "rwx", nonce("next"), "", (NONCE,))
        assert reply[-1][0][2] == (True,)
        with pytest.raises(Fenced):
            await commit(alice, sid, seq)
        assert await alice.ask("vol.close", VOLUME, sid) == ()


async def test_a_close_does_not_end_a_session_that_opens_while_it_waits():
    async with cluster() as c:
        alice, bob = user(c, "alice"), user(c, "bob")
        sid, *_ = await bob.ask("vol.open", VOLUME, "ro", NONCE, "")

        async def close(sid, delay):
            await trio.sleep(delay)
            with suppress(Forbidden):
                await bob.ask("vol.close", VOLUME, sid)

        for step in range(1, 12):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(close, sid + step, step / 2000)
                opened, seq, *_ = await alice.ask("vol.open", VOLUME, "rw", nonce(step), "")
            assert opened == sid + step
            assert await commit(alice, opened, seq) == (True,)


async def test_only_the_owner_of_a_lease_uses_its_epoch_and_logs_its_intents():
    async with cluster() as c:
        for node in c.nodes.values():
            node.node.witness._size = 512 << 10
        alice, bob = user(c, "alice"), user(c, "bob")
        other, *_ = await bob.ask("vol.open", VOLUME, "rw", nonce("b"), "")
        sid, *_ = await alice.ask("vol.open", VOLUME, "rw", NONCE, "")
        await trio.sleep(60)
        epoch, seq, *_ = await alice.ask("vol.delegate", VOLUME, sid)
        for node in c.nodes:
            generation, *_ = await alice.call(node, "intent.open", VOLUME, epoch)
            intent = VOLUME, node, generation, 0, 1, 0, pack([put(5)])
            with pytest.raises(Forbidden, match="belongs to another user"):
                await bob.call(node, "intent.open", VOLUME, epoch)
            with pytest.raises(Busy, match="not open for this user"):
                await bob.call(node, "intent.log", *intent)
            await alice.call(node, "intent.log", *intent)
        with pytest.raises(Fenced):
            await bob.ask("vol.commit", VOLUME, other, 1, seq, seq, (txn([put(6)]),), 0, epoch)
        await bob.ask("vol.return", VOLUME, other, epoch)
        assert (await alice.ask("vol.delegate", VOLUME, sid))[0] == epoch


async def test_a_writing_session_without_an_owner_is_closed_to_readers_only():
    async with cluster() as c:
        old_node = RawVolumeClient(c, "release 0.3")
        sid, seq, *_ = await old_node.ask("vol.open", VOLUME, "rw", NONCE, "mount", 1)
        for node in c.nodes:
            with pytest.raises(Forbidden):
                await user(c, "bob", writes=False).call(node, "vol.close", VOLUME, sid)
        assert await commit(user(c, "alice"), sid, seq) == (True,)


async def test_requests_of_users_reach_a_leader_of_an_older_release(monkeypatch):
    handlers = VolumeDispatcher.handlers
    monkeypatch.setattr(
        VolumeDispatcher,
        "handlers",
        lambda self: {name: h for name, h in handlers(self).items() if name != "vol.relay"},
    )
    async with cluster() as c:
        alice = user(c, "alice")
        sid, seq, *_ = await alice.ask("vol.open", VOLUME, "rw", NONCE, "x" * 256)
        for node in c.nodes:
            assert (await alice.call(node, "vol.watch", VOLUME, sid, seq, 0.0))[0] == seq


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
