"""Two S3 gateways share a bucket while they are killed, nodes lose power and the network splits.

Clients append tokens to one object with If-Match, create keys with If-None-Match, and put and
delete other keys.

    S1  Every acknowledged write is there in the end, and no refused one. A key has one creator.
    S2  A read or listing includes every write that was acknowledged before it began.
    S3  A read returns one whole version.
    S4  After the cleanup, the volume holds nothing but the objects, and it is consistent.
"""

import itertools
from contextlib import suppress
from functools import partial
from random import Random

import pytest
import trio

from dfs.client.data import orphans
from dfs.client.data.quotas.quota import read_usage
from dfs.client.fsck import fsck
from dfs.errors import DfsError
from dfs.metadata.leader.clients import open_orphans
from dfs.s3.errors import S3Error
from dfs.s3.store import multipart, name_index, reading, sorted_names
from dfs.s3.store.bucket import Bucket
from dfs.s3.store.objects import ALWAYS, Condition
from dfs.s3.store.tree import ObjectTree
from dfs.s3.store.writing import ObjectDraft
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.testing.simulator.seeded import run_seeded
from tests.support.plugins.pinned import expect_violation
from tests.support.plugins.tiers import tiered
from tests.unit.s3.store.support import BytesBody, content, get, listed, put, upload

SECONDS = 20  # virtual, with faults
SETTLE = 30  # virtual, without faults


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(open_orphans, "REPORT_TIMEOUT", 12.0)
    monkeypatch.setattr(orphans, "INTERVAL", 3.0)
    monkeypatch.setattr(multipart, "MIN_PART", 0)
    monkeypatch.setattr(multipart, "EXPIRY", 10 * 10**9)
    monkeypatch.setattr(name_index, "SMALL", 2)
    monkeypatch.setattr(sorted_names, "LEAF", 1)
    monkeypatch.setattr(sorted_names, "RESIDENT", 1)
    monkeypatch.setattr(reading, "BLOCK", 4000)


def encode(tokens):
    """The tokens, and padding that depends on them. Some results need chunks."""
    line = b" ".join(tokens)
    random = Random(line)
    return line + b"\n" + random.randbytes(random.choice([10, 10_000]))


class Scenario:
    def __init__(self, seed):
        self.random = Random(seed)
        self.tokens = (b"%d" % n for n in itertools.count())
        self.violations = []
        self.appended, self.refused = set(), set()
        self.winners = []  # (key, token)
        run_seeded(self.main, seed=seed)

    def require(self, holds, violation):
        if not holds:
            self.violations.append(violation)

    async def main(self):
        async with make_whole_cluster(self.random) as self.world:
            await self.world.create_volume("v")
            async with self.filesystem("setup") as fs:
                await put(Bucket(fs), b"log", encode([]))
            with trio.move_on_after(SECONDS):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self.gateway, "gateway0")
                    nursery.start_soon(self.gateway, "gateway1")
                    await self.faults()
            self.world.network.heal()
            for machine in self.world.machines:
                machine.crash()
            for machine in self.world.machines:
                await machine.start()
            await self.judge()

    def filesystem(self, name):
        return self.world.filesystem(self.world.connect(name), "v", delegate=False)

    async def faults(self):
        random, world = self.random, self.world
        while True:
            await trio.sleep(random.uniform(1, 4))
            if random.random() < 0.5:
                machine = random.choice(world.machines)
                machine.crash()
                await trio.sleep(random.uniform(0.1, 3))
                await machine.start()
            else:
                world.network.isolate(f"gateway{random.randrange(2)}")
                await trio.sleep(random.uniform(0.1, 3))
                world.network.heal()

    async def gateway(self, name):
        while True:
            with trio.CancelScope() as process, suppress(DfsError):
                async with self.filesystem(name) as fs, trio.open_nursery() as nursery:
                    bucket = Bucket(fs)
                    for request in (self.append, self.create, self.churn, self.look):
                        nursery.start_soon(self.client, request, bucket)
                    await trio.sleep(self.random.randint(4, 12))
                    await self.next_round()
                    await trio.sleep(self.random.uniform(0, 0.03))
                    fs.session.cluster.rpc.close()  # it is killed, so no cleanup gets through
                    process.cancel()

    async def next_round(self):
        """Requests start together, so that they race and a kill hits some of them."""
        await trio.sleep(0.5 - trio.current_time() % 0.5)

    async def client(self, request, bucket):
        while True:
            await self.next_round()
            with suppress(DfsError):  # the outcome is unknown
                await request(bucket)

    async def write(self, bucket, key, tokens, condition):
        """Write by PUT or in parts, and return whether the write was acknowledged."""
        data, delay = encode(tokens), self.random.choice([0, 0, 0, 0, 1.2])
        try:
            if self.random.random() < 0.3:
                begun = await upload(bucket, key, data[:5000], data[5000:])
                await bucket.uploads.complete(*begun, condition)
            else:
                await bucket.put(key, BytesBody(data, partial(trio.sleep, delay)), {}, condition)
        except S3Error as e:
            self.require(e.code == "PreconditionFailed", f"S1: unexpected {e}")
            self.refused.add(tokens[-1])
            return False
        return True

    def decode(self, data):
        tokens = data.partition(b"\n")[0].split()
        self.require(data == encode(tokens), "S3: an object is damaged")
        self.require(self.refused.isdisjoint(tokens), "S1: a refused write is visible")
        return tokens

    async def read_log(self, bucket, pause=0):
        before = set(self.appended)
        async with bucket.open(b"log") as opened:
            await trio.sleep(pause)
            tokens = self.decode(await content(opened))
        self.require(before <= set(tokens), f"S2: a read lacks {before - set(tokens)}")
        return tokens, opened.info.etag

    async def append(self, bucket):
        (tokens, etag), token = await self.read_log(bucket), next(self.tokens)
        if await self.write(bucket, b"log", [*tokens, token], Condition(etag)):
            self.appended.add(token)

    async def create(self, bucket):
        key, token = b"create/%d" % (trio.current_time() * 2), next(self.tokens)
        if await self.write(bucket, key, [token], Condition(if_none_match=True)):
            self.winners.append((key, token))

    async def churn(self, bucket):
        key = b"tmp/%d/%d" % divmod(self.random.randrange(4), 2)
        await self.write(bucket, key, [next(self.tokens)], ALWAYS)
        await bucket.delete(key)

    async def look(self, bucket):
        await trio.sleep(self.random.uniform(0, 0.4))
        await self.read_log(bucket)  # before the listing refreshes the view
        before = {key for key, _ in self.winners}
        missing = before.difference(await listed(bucket, b"create/", limit=15))
        self.require(not missing, f"S2: a listing lacks {missing}")
        await self.read_log(bucket, pause=self.random.choice([0, 0, 0, 0, 0, 3]))

    async def judge(self):
        async with self.filesystem("judge") as fs:
            bucket = Bucket(fs)
            lost = self.appended.difference(self.decode(await get(bucket, b"log")))
            self.require(not lost, f"S1: the appends {lost} are lost")
            stored = {key: self.decode(await get(bucket, key)) for key in await listed(bucket)}
            for key, token in self.winners:
                self.require(stored.get(key) == [token], f"S1: the creation of {key} is lost")
            await bucket.delete_many([(key, ALWAYS) for key in stored])
            await trio.sleep(SETTLE / 2)
            await bucket.clean_up()
            await trio.sleep(SETTLE / 2)
            left = await read_usage(fs.session)
            self.require(left == (0, 1), f"S4: (bytes, inodes) = {left} are left")
            self.violations += [f"S4: {p}" for p in (await fsck(fs.session.cluster, "v")).problems]


@pytest.mark.sweep(tiered(range(2), default=0))
def test_nothing_acknowledged_is_lost_and_conditions_agree(seed):
    run = Scenario(seed)
    assert run.violations == []
    assert min(len(run.appended), len(run.winners), len(run.refused)) > 0


async def checks_before_the_transaction(self, *args, publish=ObjectDraft.publish):
    await self._tree.read(lambda txn: self._tree.check_writable(txn, self._path, self._condition))
    self._condition = ALWAYS
    return await publish(self, *args)


async def reads_a_cached_view(self, op):
    return await self.fs.session.read(op)


def ignores_the_journal(self, keys):
    pass


async def keeps_abandoned_uploads(self):
    pass


@pytest.mark.mutant
@pytest.mark.full
@pytest.mark.parametrize(
    ("owner", "name", "mutant", "invariant"),
    [
        (ObjectDraft, "publish", checks_before_the_transaction, "S1"),
        (ObjectTree, "look_up", reads_a_cached_view, "S2"),
        (name_index.NameIndexes, "_on_change", ignores_the_journal, "S2"),
        (Bucket, "clean_up", keeps_abandoned_uploads, "S4"),
    ],
)
def test_mutants_are_caught(owner, name, mutant, invariant, monkeypatch):
    monkeypatch.setattr(owner, name, mutant)
    expect_violation(lambda seed: Scenario(seed).violations, 0, f"{invariant}:")
