"""Replaying the events of a watch reproduces the tree, across failovers, rollbacks and gaps."""

import contextlib
from collections import Counter
from random import Random
from unittest import mock

import pytest
import trio

from dfs.client.registry import open_registry
from dfs.client.rollback import roll_back
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.client.snapshots import create_snapshot
from dfs.client.watch import commit_changes
from dfs.cluster.map import METADATA
from dfs.errors import FsError
from dfs.metadata.gc.cycle import GcCycle
from dfs.metadata.gc.refcounts import RefCounts
from dfs.metadata.leader.checkpoints import trimming
from dfs.metadata.leader.view import tail
from tests.unit.client.history.support import past
from tests.unit.client.watch.support import Replica, tree_of

RENAME_EXCHANGE = 2
WEIGHTS = {"mkdir": 3, "create": 3, "rename": 6, "exchange": 2, "remove": 3, "write": 2}
WEIGHTS |= {"link": 1, "chmod": 1}


@pytest.fixture(autouse=True)
def no_cache_of_trimmed_entries(monkeypatch):
    """These journals are so small that the leader's cache would hide every gap."""
    monkeypatch.setattr(tail, "RESTING_BYTES", 0)


async def change_something(volume, random):
    """Run one operation. Few names make renames and replacements collide within a commit."""
    fs = volume.fs
    directories, every = [], []
    async for path, attr in volume.walk("/"):
        directories += [(path, attr.ino)] * attr.is_dir
        every += [(path, attr)] * (path != "/" and (path != "/w" or random.random() < 0.2))
    (_, parent), name = random.choice(directories), random.choice([b"a", b"b", b"c", b"w"])
    (kind,) = random.choices([*WEIGHTS], [*WEIGHTS.values()])
    with contextlib.suppress(FsError):  # such as EEXIST or ENOTEMPTY
        if kind == "mkdir" or not every:
            await fs.mkdir(parent, name, 0o755)
            return
        path, attr = random.choice(every)
        above, _, last = path.rpartition("/")
        source = dict(directories)[above or "/"], last.encode()
        if kind == "create":
            await fs.release((await fs.create(parent, name, 0o644))[1])
        elif kind in ("rename", "exchange"):
            await fs.rename(*source, parent, name, RENAME_EXCHANGE * (kind == "exchange"))
        elif kind == "link":
            await fs.link(attr.ino, parent, name)
        elif kind == "remove":
            await (fs.rmdir if attr.is_dir else fs.unlink)(*source)
        elif kind == "chmod":
            await fs.setattr(attr.ino, mode=random.randrange(0o700, 0o777))
        elif attr.is_file:
            handle = await fs.open(attr.ino, writable=True)
            await fs.write(handle, attr.size, b"more")
            await fs.release(handle)


async def restart_often(replica, cluster, volume, random):
    """Stop after a few events, often within an entry, and continue from the cursor."""
    while True:
        async with replica.stream(cluster, volume) as events:
            left = random.randrange(2, 30)
            async for event in events:
                replica.apply(event)
                left -= event.what != "ready" and not event.cursor.startswith("0-")
                if not left:
                    break


async def read_slowly(replica, cluster, volume, awake):
    async with replica.stream(cluster, volume) as events:
        async for event in events:
            replica.apply(event)
            async with awake:
                pass


async def play(seed):
    """Return how often each kind of event occurred."""
    random = Random(seed)
    async with past(seed) as p, trio.open_nursery() as nursery:
        async with p.open() as v:
            await v.mkdir("w/a", parents=True)
            volume = v.fs.session.volume
        whole, part, settled, restarted, slow = map(Replica, ("/", "/w", "/", "/", "/"))
        replicas, awake = (whole, part, settled, restarted, slow), trio.Lock()
        cluster = p.world.connect("watcher")
        nursery.start_soon(whole.follow, cluster, volume)
        nursery.start_soon(part.follow, cluster, volume)
        nursery.start_soon(lambda: settled.follow(cluster, volume, settle=1.0))
        nursery.start_soon(restart_often, restarted, cluster, volume, Random(seed))
        nursery.start_soon(read_slowly, slow, cluster, volume, awake)
        await trio.sleep(1)

        async def work(steps=60, during=lambda: None):
            async with p.open() as v:
                for step in range(steps):
                    await change_something(v, random)
                    if step == 30:
                        during()
                    if random.random() < 0.15:
                        await v.fs.session.commit_pending()

        async def compare():
            await trio.sleep(8)
            async with p.open(mode="ro") as v:
                for number, replica in enumerate(replicas):
                    assert replica.tree == await tree_of(v, replica.top), f"consumer {number}"

        await work()
        await compare()
        async with open_registry(p.cluster) as volumes:
            await create_snapshot(volumes, "v", "s")
        (leader,) = (m for m in p.world.machines if m.services[METADATA].homes.leads(volume))
        await work(during=leader.crash)
        await compare()
        await leader.start()
        assert whole.count("rescan") == 1, "only the first listing"

        counts = RefCounts(":memory:")

        async def churn():
            for _ in range(4):
                await work(10)
                await force_checkpoint(p.cluster, volume)
                await GcCycle(p.cluster, counts, urgent=True).run()
                await trio.sleep(1)

        async with awake:  # Nothing that the cluster does in this time ends the slow one's cursor.
            await churn()
            for machine in random.sample(p.world.machines, 3):
                machine.crash()
                await work(5)
                await machine.start()
                await trio.sleep(3)
            await churn()
        await compare()
        assert [replica.count("rescan") for replica in replicas] == [1] * 5

        async with awake:
            with mock.patch.object(trimming, "KEPT_FOR_WATCHES", 1.0):
                await churn()
        await compare()
        assert (whole.count("rescan"), slow.count("rescan")) == (1, 2)

        async with open_registry(p.cluster) as volumes:
            await roll_back(volumes, "v", "s")  # A watch does not count as a use of the volume.
        await work()
        await compare()
        assert whole.count("rescan") == 2
        nursery.cancel_scope.cancel()
    return Counter(event.what for event in whole.events)


@pytest.mark.parametrize("seed", [1, 2])
async def test_replayed_events_reproduce_the_tree(seed):
    counts = await play(seed)
    assert all(counts[what] for what in ("created", "changed", "attributes", "renamed", "removed"))


@pytest.mark.slow
@pytest.mark.sweep([3])
async def test_replayed_events_reproduce_the_tree_for_any_seed(seed):
    await play(seed)


async def test_renames_in_the_wrong_order_are_detected(monkeypatch):
    renames = commit_changes._renames

    def all_first(lost, gained):
        early, late = renames(lost, gained)
        return late | early, {}

    monkeypatch.setattr(commit_changes, "_renames", all_first)
    with pytest.raises(ExceptionGroup) as caught:
        await play(1)
    assert caught.group_contains(AssertionError, match="renamed")
