"""Multipart uploads.

Parts are staged as files in the hidden directory `/.dfs-s3/UPLOAD_ID`. `upload(bucket, key,
*parts)` begins an upload with the header color=red, stores the parts, and returns the arguments of
`complete`: (key, upload ID, chosen parts). `usage` returns the volume's (bytes, inodes) without its
root directory.
"""

import hashlib
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.paths import resolve
from dfs.client.posix.namespace import Caller
from dfs.s3.store import multipart, name_index, records
from dfs.s3.store.bucket import Bucket
from dfs.s3.store.multipart import ChosenPart
from dfs.s3.store.objects import ALWAYS, Condition
from tests.unit.client.support import new_leader
from tests.unit.s3.store.support import (
    BytesBody,
    get,
    listed,
    open_bucket,
    put,
    refused,
    upload,
    usage,
)

PARTS = [Random(n).randbytes(size) for n, size in enumerate([9000, 9000, 6000, 10])]
WHOLE = b"".join(PARTS)


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(multipart, "MIN_PART", 5000)
    monkeypatch.setattr(multipart, "BATCH", 2)


async def test_another_gateway_completes_without_moving_data_or_needing_quota():
    leader = new_leader(quota_bytes=len(WHOLE))
    async with open_bucket(leader) as first:
        begun = await upload(first, b"d/k", *PARTS)
    await first.fs.session.close()
    async with open_bucket(leader, 2) as bucket:
        moved = leader.chunks.puts, leader.chunks.reads
        info = await bucket.uploads.complete(*begun, ALWAYS, lambda _, p: {"n": str(len(p))})
        assert (leader.chunks.puts, leader.chunks.reads) == moved
        digests = b"".join(hashlib.md5(part).digest() for part in PARTS)
        assert info.etag == hashlib.md5(digests).hexdigest() + "-4"
        assert (info.headers, info.checksums) == ({"color": "red"}, {"n": "4"})
        assert info.parts == (9000, 9000, 6000, 10)
        assert await bucket.uploads.complete(*begun) == await bucket.head(b"d/k") == info
        assert await get(bucket, b"d/k") == WHOLE
        await trio.sleep(10)
        assert await usage(bucket) == (len(WHOLE), 2)


async def test_a_refused_completion_keeps_the_upload():
    async with open_bucket(new_leader()) as bucket:
        await put(bucket, b"k")
        key, upload_id, (one, two, three) = await upload(bucket, b"k", b"short", PARTS[0], b"")
        for code, chosen in [
            ("InvalidRequest", []),
            ("InvalidPartOrder", [two, two]),
            ("EntityTooSmall", [one, two]),
            ("InvalidPart", [ChosenPart(4, one.etag)]),
            ("InvalidPart", [ChosenPart(1, two.etag)]),
            ("InvalidPart", [ChosenPart(1, one.etag, two.checksums)]),
            ("PreconditionFailed", [two]),
            ("PreconditionFailed", [three]),
        ]:
            with refused(code):
                await bucket.uploads.complete(key, upload_id, chosen, Condition(if_none_match=True))
        for wrong in [(b"other", upload_id), (key, ""), (key, ".."), (key, "0" * 32)]:
            with refused("NoSuchUpload"):
                await bucket.uploads.complete(*wrong, [two])
        with refused("InvalidArgument"):
            await bucket.uploads.put_part(key, upload_id, 10_001, BytesBody(b""))
        async with trio.open_nursery() as nursery:
            for _ in range(2):  # a client repeats a request that takes long
                nursery.start_soon(bucket.uploads.complete, key, upload_id, [two, three])
        assert await get(bucket, key) == PARTS[0]
        assert await usage(bucket) == (9000, 1)


async def test_copied_parts_replace_uploaded_ones():
    async with open_bucket(new_leader()) as bucket:
        await put(bucket, b"source", WHOLE)
        key, upload_id, _ = await upload(bucket, b"k", b"replaced")
        async with bucket.open(b"source") as source:
            parts = [
                await bucket.uploads.copy_part(key, upload_id, number, source, *span)
                for number, span in [(1, (7, 8000)), (2, (1, 6000)), (10, (5, 9))]
            ]
            with refused("InvalidRange"):
                await bucket.uploads.copy_part(key, upload_id, 3, source, 0, len(WHOLE) + 1)
        assert await bucket.uploads.parts(key, upload_id, 0, 2) == (parts[:2], True)
        assert await bucket.uploads.parts(key, upload_id, 2, 1) == (parts[2:], False)
        await bucket.uploads.complete(key, upload_id, [ChosenPart(p.number, p.etag) for p in parts])
        assert await get(bucket, key) == WHOLE[7:8000] + WHOLE[1:6000] + WHOLE[5:9]


async def test_parts_have_no_key_and_an_abort_also_ends_those_in_flight():
    async with open_bucket(new_leader()) as bucket:
        key, upload_id, _ = await upload(bucket, b"k", *PARTS)
        for prefix in (b"", b".dfs", b".dfs-s3/", b"./.dfs-s3/"):
            assert await listed(bucket, prefix) == await listed(bucket, prefix, b"/") == []
        with refused("NoSuchKey"):
            await bucket.head(f".dfs-s3/{upload_id}/00001".encode())
        body = BytesBody(WHOLE, lambda: bucket.uploads.abort(key, upload_id))
        with refused("NoSuchUpload"):
            await bucket.uploads.put_part(key, upload_id, 5, body)
        assert await usage(bucket) == (0, 0)


@pytest.mark.parametrize(("owners", "expected"), [((7, 8), 0), ((7, 7), 7)])
async def test_the_owner_of_new_files_gets_no_access_to_private_parts(owners, expected):
    async with open_bucket(new_leader()) as opened:
        fs, chosen = opened.fs, []
        bucket = Bucket(fs, Caller(1000, 50))
        upload_id = (await bucket.uploads.create(b"joined", {})).id
        for path in (b"/.dfs-s3", b"/.dfs-s3/" + upload_id.encode()):
            staging = await resolve(fs, path)
            assert (staging.uid, staging.mode) == (0, 0o700)
        for number, uid in enumerate(owners, 1):
            await put(bucket, b"source", PARTS[0])
            await fs.setattr((await resolve(fs, b"/source")).ino, mode=0o640, uid=uid, gid=number)
            async with bucket.open(b"source") as source:
                part = await bucket.uploads.copy_part(b"joined", upload_id, number, source, 0, 9000)
            chosen.append(ChosenPart(number, part.etag))
        await bucket.uploads.complete(b"joined", upload_id, chosen)
        joined = await resolve(fs, b"/joined")
        assert (joined.uid, joined.mode) == (expected, 0o600)


async def test_uploads_are_listed_by_key_and_start():
    async with open_bucket(new_leader()) as bucket:
        c, a1, _, a2, _ = [await bucket.uploads.create(k, {}) for k in b"c a b/1 a b/2".split()]
        found, after = [], (b"", "")
        while after:
            uploads, prefixes, after = await bucket.uploads.list(b"", b"/", *after, 1)
            found += uploads + prefixes
        assert found == [a1, a2, b"b/", c]
        assert [u.key for u in (await bucket.uploads.list(b"b", b"", b"b/1")).uploads] == [b"b/2"]


@pytest.mark.parametrize("delimiter", [b"", b"/"])
async def test_paging_through_changing_uploads_takes_linear_work(delimiter, monkeypatch):
    reads, read_upload = [], records.read_upload
    monkeypatch.setattr(name_index, "SMALL", 4)
    monkeypatch.setattr(records, "read_upload", lambda *a: reads.append(1) or read_upload(*a))
    async with open_bucket(new_leader()) as bucket:
        begun = [await bucket.uploads.create(b"k%03d" % n, {}) for n in range(150)]
        found, after = [], (b"", "")
        while after:
            uploads, _, after = await bucket.uploads.list(b"", delimiter, *after, 5)
            found += uploads
            await bucket.uploads.abort(*uploads[-1][:2])
            await bucket.uploads.create(b"earlier", {})
        assert found == begun
        assert len(reads) < 4 * len(begun)


@pytest.mark.full
async def test_random_listings_of_uploads_equal_a_sorted_list(monkeypatch):
    monkeypatch.setattr(name_index, "SMALL", 3)
    random, leader, live = Random(1), new_leader(), []
    async with open_bucket(leader) as a, open_bucket(leader, 2) as b:
        for _ in range(100):
            writer, reader = random.choices([a.uploads, b.uploads], k=2)
            if live and random.random() < 0.4:
                await writer.abort(*live.pop(random.randrange(len(live))))
            else:
                key = random.choice(b"a a-1 a/1 a/2 a/b/1 a0 b/ c".split())
                live.append((await writer.create(key, {}))[:2])
            prefix, delimiter = random.choice([b"", b"a", b"a/"]), random.choice([b"", b"/"])
            expected = set()
            for key, upload_id in live:
                if key.startswith(prefix):
                    name, slash, _ = key[len(prefix) :].partition(delimiter or b"?")
                    expected.add((prefix + name + slash, "" if slash else upload_id))
            found, after = [], (b"", "")
            while after:
                uploads, groups, after = await reader.list(
                    prefix, delimiter, *after, random.randint(1, 4)
                )
                found += sorted([u[:2] for u in uploads] + [(group, "") for group in groups])
            assert found == sorted(expected)


async def test_an_upload_expires_a_week_after_its_last_part():
    async with open_bucket(new_leader()) as bucket:
        fs, ids = bucket.fs, [(await upload(bucket, b"k", *PARTS))[1] for _ in range(2)]
        staging = await fs.lookup(ROOT_INO, b".dfs-s3")
        for upload_id in ids:
            attr = await fs.lookup(staging.ino, upload_id.encode())
            await fs.setattr(attr.ino, mtime=attr.mtime - multipart.EXPIRY)
        await bucket.uploads.put_part(b"k", ids[1], 5, BytesBody(b""))
        await bucket.clean_up()
        assert [each.id for each in (await bucket.uploads.list()).uploads] == ids[1:]
        assert await usage(bucket) == (len(WHOLE), 7)  # five parts and two directories
