"""Checkpoint scheduling and commit throttling on three real metadata nodes.

A checkpoint records the root of a tree that holds all journal entries up to `covered`. A `folder`
replaces the function that builds this tree. `txn(put(5), keys=...)` is a transaction that has read
these keys as of the entry `base`, and writes inode 5. Its verdict is False if it conflicts.
"""

from collections import namedtuple
from itertools import pairwise
from unittest.mock import Mock

import pytest
import trio

from dfs.base.codec import pack
from dfs.errors import NoQuorum
from dfs.metadata.leader.checkpoints import checkpointer, throttle
from dfs.metadata.leader.checkpoints.checkpointer import CHECKPOINT_BYTES, THIN_PARTS, Checkpointer
from dfs.system.scheduling.deferral import are_jobs_deferred
from dfs.testing.clusters.metadata_cluster import SALT, nonce
from dfs.volume import entries
from dfs.volume.items import inode_key
from dfs.volume.trees import tree
from tests.support.protocol import vol
from tests.support.protocol.changes import put, txn
from tests.support.protocol.vol import VOLUME, ScriptClient
from tests.unit.metadata.leader.routed_cluster import cluster, opened, replicas_of


@pytest.mark.full
async def test_a_checkpoint_covers_entries_and_a_new_leader_starts_from_it(monkeypatch):
    monkeypatch.setattr(checkpointer, "CHECKPOINT_BYTES", 6000)
    async with cluster() as c:
        a = await opened(c)
        written = []
        for i in range(40):
            batch = [put(10 + 30 * i + j, j) for j in range(30)]
            a.seq, _ = await a.commit(txn(*batch))
            written += [(a.seq, key, value) for _, key, value in batch]
            await trio.sleep(0.2)
        await trio.sleep(5)
        checkpoints = await journal_checkpoints(c)
        assert len(checkpoints) >= 2
        base = c.nodes[1].node.journals.get(VOLUME).base
        assert 0 < base <= checkpoints[0].covered
        late = ScriptClient(c, "late")
        answer = await late.send(vol.open_session("rw", nonce("late"), name="late"))
        _, seq, covered, root, tail, _, params = answer
        assert covered == checkpoints[-1].covered
        assert params["salt"] == SALT
        assert [n for n, _ in tail] == list(range(covered + 1, seq + 1))
        expected = {key: value for at, key, value in written if at <= covered}
        wanted, _ = tree.build(sorted(expected.items()), SALT)
        assert root == wanted
        # A read from before the checkpoint conflicts, at this leader and the next.
        reads = txn(put(5), keys=[inode_key(5)])
        assert (await a.commit(reads, base=covered - 1)).verdicts == (False,)
        assert (await a.commit(txn(put(4), keys=[inode_key(5)]), base=covered)).verdicts == (True,)
        last = a.no
        c.nodes[replicas_of(c)[0]].crash()
        assert (await a.commit(reads, base=covered - 1)).verdicts == (False,)
        assert (await a.commit(txn(put(4), keys=[inode_key(5)]), no=last)).verdicts == (True,)
        behind = await a.watch(have=1)
        assert behind.reset == (covered, root)
        assert behind.entries[0].seq == covered + 1


CheckpointBody = namedtuple("CheckpointBody", "covered root control")


async def journal_checkpoints(c):
    node = c.nodes[1].node.journals.get(VOLUME)
    found = node.entries(node.base, 1 << 30)
    decoded = [entries.decode(data) for _, data in found]
    return [CheckpointBody(*e.body) for e in decoded if e.kind == entries.CHECKPOINT]


@pytest.mark.full
async def test_a_checkpoint_is_due_after_five_minutes_and_an_idle_volume_rests():
    async with cluster() as c:
        a = await opened(c)
        await a.commit(txn(put(5)))
        await trio.sleep(310)
        assert len(await journal_checkpoints(c)) == 1
        await trio.sleep(1000)
        assert len(await journal_checkpoints(c)) == 1


async def test_a_closed_volume_with_enough_changes_is_checkpointed_soon(monkeypatch):
    monkeypatch.setattr(checkpointer, "REST_BYTES", 2000)
    async with cluster() as c:
        a = await opened(c, "a")
        await a.commit(txn(put(5)))
        await a.close()
        await trio.sleep(20)
        assert await journal_checkpoints(c) == []  # a few bytes are not
        b = await opened(c, "b")
        await b.commit(txn(*[put(10 + i) for i in range(100)]))
        await trio.sleep(20)
        assert await journal_checkpoints(c) == []  # it is in use
        await b.close()
        await trio.sleep(checkpointer.REST_AFTER - 1)
        await (await opened(c, "again")).close()
        await trio.sleep(checkpointer.REST_AFTER - 1)
        assert await journal_checkpoints(c) == []  # it was, just now
        await trio.sleep(3)
        (checkpoint,) = await journal_checkpoints(c)
        late = ScriptClient(c, "late")
        _, seq, covered, *_ = await late.send(vol.open_session("rw", nonce("late"), name="late"))
        assert covered == checkpoint.covered >= seq - 3


async def test_a_failed_checkpoint_is_retried(monkeypatch):
    monkeypatch.setattr(checkpointer, "CHECKPOINT_AGE", 10.0)
    tried = []

    async def folder(root, salt, data):
        tried.append(trio.current_time())
        if len(tried) <= 7:
            raise NoQuorum("no blobs today")
        return b"r" * 32, 1000

    async with cluster(folder=folder) as c:
        a = await opened(c)
        await a.commit(txn(put(5)))
        await trio.sleep(120)
        assert [e.root for e in await journal_checkpoints(c)] == [b"r" * 32]
    pauses = [later - earlier for earlier, later in pairwise(tried)]
    assert [round(pause) for pause in pauses] == [1, 2, 4, 8, 16, 30, 30]


@pytest.mark.full
@pytest.mark.parametrize("mutant", [False, True], ids=["right", "mutant"])
@pytest.mark.parametrize("limit", [("CHECKPOINT_BYTES", 2000), ("WINDOW_NAMES", 40)])
async def test_commits_that_outrun_checkpoints_are_slowed(monkeypatch, mutant, limit):
    monkeypatch.setattr(checkpointer, *limit)
    if mutant:  # nothing slows them
        monkeypatch.setattr(throttle, "STALL_AT", 1 << 30)
    may_fold = trio.Event()

    async def folder(root, salt, data):
        await may_fold.wait()
        return b"r" * 32, 1

    async with cluster(folder=folder) as c:
        s = await opened(c)

        async def commits(count):
            began = trio.current_time()
            for n in range(count):
                await s.commit(txn(put(5 + n)))
            return (trio.current_time() - began) / count

        assert await commits(20) < 0.1
        await commits(150)  # some 60 bytes each: more than three times the limit
        await trio.sleep(2)  # until the checkpoint has begun
        took = await commits(5)
        assert (1 <= took < 1.5) == (not mutant), took  # slowed, not stopped
        may_fold.set()
        await trio.sleep(2)
        assert await commits(5) < 0.1


@pytest.mark.full
@pytest.mark.parametrize("mutant", [False, True], ids=["right", "mutant"])
async def test_commits_are_throttled_to_the_checkpoint_rate(monkeypatch, mutant):
    """The rate is steady, and does not alternate between full speed and a stall."""
    monkeypatch.setattr(checkpointer, "CHECKPOINT_BYTES", 3000)
    monkeypatch.setattr(checkpointer, "READ_BYTES", 500)
    if mutant:  # nothing is slowed before the end
        monkeypatch.setattr(throttle, "THROTTLE_AT", throttle.STALL_AT - 0.001)

    async def folder(root, salt, data):
        await trio.sleep(1)
        return b"r" * 32, 1

    async with cluster(folder=folder) as c:
        s = await opened(c)
        longest, began = 0.0, trio.current_time()
        committed = 0
        while (now := trio.current_time()) - began < 15:
            s.seq, verdicts = await s.commit(txn(put(5 + committed % 100)))
            assert verdicts == (True,)
            committed += 1
            if now - began > 5:  # the checkpoint rate is known
                longest = max(longest, trio.current_time() - now)
        assert (longest < 0.2) == (not mutant), longest


@pytest.mark.parametrize("cause", [None, "mark", "backlog", "thin parts", "another volume"])
async def test_a_build_is_deferred_until_it_is_needed(cause):
    deferred = []
    turns = trio.Semaphore(1)
    core = Mock(covered=0, marked=0, seq=1, tree_bytes=0, window_names=0)
    term = Mock(core=core, ended=False)
    replica = Mock(term=term, thin_parts=0, tail=Mock(uncovered_bytes=CHECKPOINT_BYTES))
    replica.journal.entries.return_value = [(1, pack((entries.VERSION, entries.DATA)))]

    async def build(*_):
        core.marked = int(cause == "mark")
        deferred.append(are_jobs_deferred())
        if cause == "backlog":  # Commits are not throttled yet.
            replica.tail.uncovered_bytes *= 1.5
        elif cause == "thin parts":
            replica.thin_parts = 1.5 * THIN_PARTS
        elif cause == "another volume":
            nursery.start_soon(turns.acquire)
        await trio.sleep(1.1)
        deferred.append(are_jobs_deferred())
        await trio.sleep_forever()

    with trio.move_on_after(2):
        async with trio.open_nursery() as nursery:
            Checkpointer(replica, Mock(monotonic=trio.current_time), nursery, build, turns).tick(0)
    assert deferred == [True, cause is None]
