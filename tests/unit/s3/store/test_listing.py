"""Listings, compared with a sorted list."""

from random import Random
from unittest import mock

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.paths import write_path
from dfs.errors import DiskFull
from dfs.s3.store import name_index, sorted_names
from dfs.s3.store.objects import ALWAYS
from dfs.s3.store.tree import ObjectTree
from dfs.system.scratch import Scratch
from tests.support.plugins.tiers import tiered
from tests.unit.client.support import VOLUME, new_leader
from tests.unit.client.tiny_pages import use_tiny_pages
from tests.unit.s3.store.support import listed, open_bucket, put, refused

DELIMITERS = [b"", b"", b"/", b"/", b"-", b"a", b"/a", b"a/", "é".encode()]


@pytest.fixture(autouse=True)
def tiny_pages(monkeypatch):
    use_tiny_pages(monkeypatch)
    monkeypatch.setattr(sorted_names, "LEAF", 1)
    monkeypatch.setattr(sorted_names, "RESIDENT", 1)


def random_key(random):
    """`-` sorts before `/` and `0` after it, so the order of keys is not that of names."""
    names = ["".join(random.choices("a-0é", k=random.randint(1, 2))) for _ in range(3)]
    return ("/".join(names[: random.choice([1, 2, 2, 3])]) + random.choice(["", "", "/"])).encode()


def expected(keys, prefix, delimiter, after):
    rests = [key[len(prefix) :] for key in keys if key.startswith(prefix)]
    rows = {prefix + (b"".join(r.partition(delimiter)[:2]) if delimiter else r) for r in rests}
    return sorted(row for row in rows if row > after)


@pytest.mark.sweep(tiered(range(6), default=0))
async def test_random_listings_equal_a_sorted_list(seed, monkeypatch):
    random, leader, keys = Random(seed), new_leader(), set()
    for name, small in {"SMALL": 2, "RUN": 3, "BUDGET": 300, "MAX_CHANGES": 2}.items():
        if name == "SMALL" or random.random() < 0.5:
            monkeypatch.setattr(name_index, name, small)
    bits = random.choice([4, 63])
    async with (
        open_bucket(leader, 1, hash_bits=bits) as a,
        open_bucket(leader, 2, hash_bits=bits) as b,
    ):
        for step in range(150):
            bucket, key = random.choice([a, b]), random_key(random)
            if keys and random.random() < 0.25:
                keys.remove(key := random.choice(sorted(keys)))
                await bucket.delete(key)
            elif any(key.startswith(old + b"/") or old.startswith(key + b"/") for old in keys):
                with refused("KeyConflict"):
                    await put(bucket, key)
            else:
                await put(bucket, key)
                keys.add(key)
            if step % 40 == 39:
                leader.checkpoint(VOLUME)
            prefix, after = (
                random.choice([key, *sorted(keys)])
                .decode()[: random.choice([0, 0, 0, 1, 2, 3, 9])]
                .encode()
                for _ in range(2)
            )
            query = prefix, random.choice(DELIMITERS), after
            found = await listed(random.choice([a, b]), *query, random.choice([1, 2, 7, 1000]))
            assert found == expected(keys, *query), query


async def test_an_empty_directory_is_listed_and_a_name_that_is_no_key_is_not():
    async with open_bucket(new_leader()) as bucket:
        await bucket.fs.mkdir(ROOT_INO, b"empty", 0o755)
        await write_path(bucket.fs, b"latin-\xe4", b"")
        assert await listed(bucket) == [b"empty/"]
        assert await bucket.list(limit=0) == ([], [], None)
        await bucket.delete(b"empty/")
        assert await listed(bucket) == []
        assert await bucket.find_content() == b"latin-\xe4"


@pytest.mark.full
@pytest.mark.parametrize("restart", [False, True])
async def test_deleting_page_by_page_takes_linear_work(restart, monkeypatch):
    count, work = 400, []
    scan, child = name_index._scan, ObjectTree.child

    def counted_scan(*args):
        work.extend(page := scan(*args))
        return page

    def counted_child(*args, **options):
        work.append(None)
        return child(*args, **options)

    async with open_bucket(new_leader()) as bucket:
        for n in range(count):
            await put(bucket, b"d/%d" % n)
        monkeypatch.setattr(name_index, "_scan", counted_scan)
        monkeypatch.setattr(ObjectTree, "child", counted_child)
        after = b""
        for _ in range(count // 10):
            page = await bucket.list(after=after, limit=10)
            await bucket.delete_many([(info.key, ALWAYS) for info in page.objects])
            after = b"" if restart else page.next_after
        assert await listed(bucket) == []
        assert len(work) < 6 * count


async def test_an_index_survives_cancellations_and_a_full_disk_and_holds_few_names(monkeypatch):
    monkeypatch.setattr(name_index, "SMALL", 2)
    monkeypatch.setattr(name_index, "RUN", 4)
    keys, scan, scans = sorted(b"%d" % n for n in range(40)), name_index._scan, []

    def scan_and_cancel(*args):
        scans.append(scope.cancel())
        return scan(*args)

    async with open_bucket(new_leader()) as bucket:
        for key in keys:
            await put(bucket, key)
        with (
            mock.patch.object(Scratch, "execute", side_effect=DiskFull("full")),
            pytest.raises(DiskFull),
        ):
            await bucket._indexes.get(ROOT_INO)
        monkeypatch.setattr(name_index, "_scan", scan_and_cancel)
        for _ in range(15):
            with trio.CancelScope() as scope:
                index = await bucket._indexes.get(ROOT_INO)
        # No scan is repeated: one finds that the directory is large, ten read four names each, and
        # one finds the end.
        assert (await listed(bucket), len(scans)) == (keys, 12)
        assert sum(map(len, index._names._resident.values())) < 4


async def test_an_unused_index_does_not_collect_more_changes_than_it_has_names(monkeypatch):
    monkeypatch.setattr(name_index, "SMALL", 2)
    async with open_bucket(new_leader()) as bucket:
        indexes = name_index.NameIndexes(bucket.fs.session)
        for n in range(12):
            await bucket.fs.mkdir(ROOT_INO, b"%d" % n, 0o755)
            if n == 2:
                await indexes.get(ROOT_INO)
                assert indexes._cached
        assert not indexes._cached
