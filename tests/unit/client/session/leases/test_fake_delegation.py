"""The fake leader grants, recalls and revokes write leases as real leaders do."""

import pytest
import trio

from dfs.errors import Busy, Fenced
from dfs.testing.client.fake_cluster import FakeLeader
from dfs.volume import entries
from dfs.volume.records.entry_types import closed_by, typed_entry
from tests.support.protocol import vol
from tests.support.protocol.changes import put, txn
from tests.support.protocol.vol import VOLUME, no_lease, recalled_from


async def holding():
    """Return the fake leader, the holder's session ID, and a function that sends requests."""
    leader = FakeLeader()
    leader.create(VOLUME, {"salt": b"s" * 16})

    async def ask(request):
        fields = await leader.handle(request.method, (VOLUME, *request.args))
        return vol.named_reply(request.method, fields)

    sid = (await ask(vol.open_session("rw", b"a" * 16, name="a"))).sid
    reply = await ask(vol.request_lease(sid))
    assert (reply.epoch, reply.seq, reply.wait) == (0, 0, 1.0)
    leader.delegates = True
    reply = await ask(vol.request_lease(sid))
    assert (reply.epoch, reply.seq, reply.wait) == (1, 3, 0.0)
    return leader, sid, ask


async def test_a_recall_wakes_the_holder_and_waits_for_the_return():
    _, sid, ask = await holding()
    reported = []

    async def holder():
        reported.append((await ask(vol.watch(sid, have=3, wait=0.5))).lease)
        reply = await ask(vol.commit(sid, txn(put(5)), no=1, base=3, epoch=1))
        assert reply.lease == recalled_from(sid, epoch=1)
        await ask(vol.return_lease(sid, epoch=1))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(holder)
        await trio.sleep(0.1)
        other, seq, *_ = await ask(vol.open_session("rw", b"b" * 16, name="b"))
    assert reported == [recalled_from(sid, epoch=1)]
    assert seq == 6
    assert (await ask(vol.watch(other, have=seq, wait=0.0))).lease == no_lease(epoch=2)
    with pytest.raises(Fenced):
        await ask(vol.commit(sid, txn(put(6)), no=2, base=3, epoch=1))
    assert (await ask(vol.request_lease(sid))).epoch == 0  # there are two sessions


async def test_others_get_busy_and_revocation_ends_the_session():
    leader, sid, ask = await holding()
    with pytest.raises(Busy):
        await ask(vol.sync())
    leader.revoke(VOLUME)
    with pytest.raises(Fenced):
        await ask(vol.watch(sid, have=3, wait=0.0))
    entry = entries.decode(leader.volumes[VOLUME].log[-1])
    assert closed_by(typed_entry(entry)) == (sid,)


async def test_revocation_after_a_time():
    leader, sid, ask = await holding()
    leader.revoke_after = 0.2
    assert (await ask(vol.sync())).seq == 4
    with pytest.raises(Fenced):
        await ask(vol.request_lease(sid))


async def test_closing_the_holder_ends_the_lease():
    leader, sid, ask = await holding()
    leader.fence(VOLUME, sid)
    assert leader.volumes[VOLUME].delegation == no_lease(epoch=2)
    assert (await ask(vol.sync())).seq == 4
