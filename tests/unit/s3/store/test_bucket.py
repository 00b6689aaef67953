"""Putting, reading, copying and deleting objects, beside other clients of the volume."""

import errno
import hashlib
from pathlib import Path
from random import Random

import pytest
import trio

from dfs.base.codec import pack
from dfs.base.ids import ROOT_INO
from dfs.client.lifetime import open_filesystem
from dfs.client.paths import read_path, resolve, write_path
from dfs.client.posix import acl
from dfs.client.posix.attributes import Attr, get_xattr, set_attr
from dfs.client.posix.namespace import Caller
from dfs.client.posix.object_marks import mark_converted
from dfs.errors import FsError
from dfs.s3.errors import S3Error
from dfs.s3.store import emptiness, records, sharing
from dfs.s3.store.bucket import Bucket
from dfs.s3.store.multipart import ChosenPart
from dfs.s3.store.objects import ALWAYS, Condition
from dfs.volume import items
from tests.unit.client.support import PARAMS, filesystem, make_root, new_leader
from tests.unit.s3.store.support import (
    BytesBody,
    content,
    get,
    listed,
    open_bucket,
    put,
    refused,
    upload,
    usage,
)

DATA = Random(1).randbytes(20_000)
SMALL_AND_LARGE = pytest.mark.parametrize("data", [b"small", DATA], ids=len)


async def overwrite(fs, path, data):
    """Change a file in place and restore its mtime, as `rsync --inplace --times` can."""
    await fs.session.refresh()
    attr = await resolve(fs, path)
    handle = await fs.open(attr.ino, writable=True)
    await fs.write(handle, 0, data)
    await fs.release(handle)
    await fs.setattr(attr.ino, mtime=attr.mtime)


@pytest.mark.parametrize("size", [0, 1, 4096, 4097, (5 << 20) + 1])
async def test_an_object_is_a_file_with_its_md5_and_headers(size):
    leader, data = new_leader(), Random(size).randbytes(size)
    async with open_bucket(leader) as bucket, open_bucket(leader, 2, mode="ro") as reader:
        info = await put(bucket, b"a/b/c", data, color="red")
        assert leader.chunks.durable == set(leader.chunks.stored)
        assert (info.size, info.etag) == (size, hashlib.md5(data).hexdigest())
        assert info.headers == {"color": "red"}
        assert await reader.head(b"a/b/c") == info
        assert await get(reader, b"a/b/c") == await read_path(reader.fs, b"/a/b/c") == data
        assert await get(reader, b"a/b/c", size // 3, size // 2) == data[size // 3 : size // 2]
        await bucket.delete(b"a/b/c")
        assert await listed(reader) == []


@SMALL_AND_LARGE
async def test_a_failed_or_cancelled_put_leaves_only_the_old_object(data):
    async def fail():
        raise S3Error("BadDigest", "wrong")

    async with open_bucket(new_leader()) as bucket:
        await put(bucket, b"k", b"old")
        for key in (b"k", b"new/k"):
            with refused("BadDigest"):
                await bucket.put(key, BytesBody(data, fail), {})
            with trio.move_on_after(3):
                await bucket.put(key, BytesBody(data, trio.sleep_forever), {})
        assert await get(bucket, b"k") == b"old"
        assert await usage(bucket) == (3, 1)
        assert not len(bucket.fs.handles)


@SMALL_AND_LARGE
async def test_conditions_apply_at_the_end_of_the_body(data):
    leader = new_leader()
    async with open_bucket(leader) as bucket, open_bucket(leader, 2) as rival:
        with refused("NoSuchKey"):
            await put(bucket, b"k", data, Condition("*"))
        body = BytesBody(data, lambda: put(rival, b"k", b"first"))
        with refused("PreconditionFailed"):
            await bucket.put(b"k", body, {}, Condition(if_none_match=True))
        first = Condition((await bucket.head(b"k")).etag)
        with refused("PreconditionFailed"):
            await bucket.put(
                b"k", BytesBody(data, lambda: overwrite(rival.fs, b"k", b"F")), {}, first
            )
        errors = await bucket.delete_many([(b"k", first), (b"missing", first)] * 20)
        assert [e and e.code for e in errors] == ["PreconditionFailed", None] * 20
        info = await put(bucket, b"k", data, Condition((await rival.head(b"k")).etag))
        await rival.delete(b"k", Condition(info.etag))
        assert await listed(bucket) == []


async def test_a_reader_keeps_its_version_or_gets_an_error():
    leader = new_leader()
    async with open_bucket(leader) as bucket, open_bucket(leader, 2) as other:
        for writer in (bucket, other):
            await put(bucket, b"k", DATA)
            async with bucket.open(b"k") as opened:
                await put(writer, b"k", b"new")
                await trio.sleep(10)
                assert await content(opened) == DATA
        async with bucket.open(b"k") as opened:
            await overwrite(other.fs, b"k", b"N")
            await bucket.fs.session.refresh()
            with refused("ServiceUnavailable"):
                await content(opened)


@pytest.mark.parametrize(
    "key",
    [
        b"",
        b"/",
        b"/a",
        b"a//b",
        b"./a",
        b"a/..",
        b"a\0",
        b"\xff",
        b".dfs-s3",
        b".dfs-s3/",
        b"x" * 256,
        b"x/" * 513,
    ],
    ids=lambda key: repr(key[:10]),
)
async def test_keys_that_are_not_paths_name_nothing(key):
    async with open_bucket(new_leader()) as bucket:
        with refused("KeyTooLongError" if len(key) > 255 else "InvalidArgument"):
            await put(bucket, key)
        with refused("NoSuchKey"):
            await bucket.head(key)
        await bucket.delete(key)
        assert await usage(bucket) == (0, 0)


async def test_links_are_not_followed_and_files_and_directories_exclude_each_other():
    async with open_bucket(new_leader()) as bucket:
        await put(bucket, b"d/f", b"x")
        await bucket.fs.symlink(ROOT_INO, b"to-d", b"d")
        await bucket.fs.symlink(ROOT_INO, b"to-f", b"d/f")
        for key in (b"to-d/f", b"to-d/", b"to-f", b"d", b"d/f/", b"d/f/g"):
            with refused("KeyConflict"):
                await put(bucket, key)
            with refused("NoSuchKey"):
                await bucket.head(key)
            await bucket.delete(key)
        with refused("InvalidArgument"):
            await put(bucket, b"e/", b"content")
        assert await listed(bucket) == [b"d/f"]
        assert await listed(bucket, b"to-d/") == []
        assert await usage(bucket) == (1, 4)


@pytest.mark.full
async def test_the_deepest_key_and_concurrent_deletes_leave_no_directory():
    leader, keys = new_leader(), [b"d/%d" % n for n in range(30)] + [b"x/" * 511 + b"yz"]
    async with open_bucket(leader) as bucket, open_bucket(leader, 2) as other:
        for key in keys:
            await put(bucket, key)
        assert await listed(other) == sorted(keys)
        async with trio.open_nursery() as nursery:
            for n, key in enumerate(keys):
                nursery.start_soon((bucket, other)[n % 2].delete, key)
        assert await listed(bucket) == []


@pytest.mark.parametrize("change", [None, {"uid": 7}, {"gid": 7}, {"mode": 0o770}], ids=str)
async def test_a_directory_that_a_mount_created_or_took_over_outlives_its_keys(change):
    leader = new_leader()
    async with open_bucket(leader) as bucket, filesystem(leader) as mount:
        if change is None:
            await mount.mkdir(ROOT_INO, b"inbox", 0o755)
        await put(bucket, b"inbox/implicit/k")
        before = await mount.setattr((await resolve(mount, b"inbox")).ino, **change or {})
        for key in (b"inbox/", b"inbox/implicit/k", b"inbox/missing"):
            await bucket.delete(key)
        expected = [] if change else [b"inbox/"]  # No client has created the key of a parent.
        assert await listed(bucket) == await listed(bucket, b"", b"/") == expected
        for key in expected:
            assert (await bucket.head(key)).size == 0
        assert (await resolve(bucket.fs, b"inbox")).ino == before.ino
        await bucket.delete(b"inbox/")
        assert await listed(bucket) == []


@pytest.mark.parametrize("name", [acl.ACCESS, acl.DEFAULT])
async def test_a_new_acl_keeps_a_directory_but_an_inherited_one_does_not(name):
    rest = [(acl.GROUP_OBJ, 5, 0), (acl.MASK, 5, 0), (acl.OTHER, 5, 0)]
    bars_one_user = acl.encode([(acl.USER_OBJ, 7, 0), (acl.USER, 0, 1000), *rest])  # still 0755
    async with open_bucket(new_leader()) as bucket:
        await put(bucket, b"inbox/first")
        ino = (await resolve(bucket.fs, b"inbox")).ino
        await bucket.fs.setxattr(ino, name, bars_one_user)
        await put(bucket, b"inbox/implicit/second")
        for key in (b"inbox/first", b"inbox/implicit/second"):
            await bucket.delete(key)
        assert await listed(bucket) == []
        assert await bucket.fs.find(ino, b"implicit") is None
        assert await bucket.fs.getxattr(ino, name) == bars_one_user


@pytest.mark.parametrize("in_parts", [False, True])
async def test_a_copy_keeps_only_permissions_that_a_user_has_chosen(in_parts):
    async with open_bucket(new_leader()) as opened:
        fs, bucket = opened.fs, Bucket(opened.fs, Caller(1000, 50), 0o007)

        async def copy(original, key):
            async with bucket.open(original) as source:
                if in_parts:
                    begun = await bucket.uploads.create(key, {})
                    part = await bucket.uploads.copy_part(key, begun.id, 1, source, 0, 4)
                    await bucket.uploads.complete(key, begun.id, [ChosenPart(1, part.etag)])
                else:
                    await bucket.copy(source, key)
            attr = await resolve(fs, key)
            return attr.uid, attr.gid, attr.mode

        await fs.mkdir(ROOT_INO, b"team", 0o2770, Caller(0, 77))
        await put(bucket, b"upload", b"data")
        await write_path(fs, b"file", b"data")
        await fs.setattr((await resolve(fs, b"file")).ino, uid=1000, gid=50, mode=0o660)
        assert await copy(b"upload", b"team/a") == (1000, 77, 0o660)
        assert await copy(b"file", b"team/b") == (1000, 50, 0o660)
        await fs.setattr((await resolve(fs, b"file")).ino, uid=7, mode=0o600)
        assert await copy(b"upload", b"file") == (7, 50, 0o600)
        await fs.setattr((await resolve(fs, b"upload")).ino, mode=0o640)
        assert await copy(b"upload", b"team/c") == (1000, 50, 0o640)


async def test_the_etag_follows_the_content():
    leader = new_leader()
    async with open_bucket(leader) as bucket, filesystem(leader) as mount:
        first = await put(bucket, b"old", b"aaa", color="red")
        await mount.rename(ROOT_INO, b"old", ROOT_INO, b"k")
        assert await bucket.head(b"k") == first._replace(key=b"k")
        key = items.inode_key((await resolve(mount, b"k")).ino)
        inode, etags = mount.session.view.get(key), {first.etag}
        for data in (b"bbb", b"ccc"):  # as after a rollback, both get the same `dataver`
            await mount.session.transact(lambda txn: txn.put(key, inode))
            await overwrite(mount, b"k", data)
            etags.add((await bucket.head(b"k")).etag)
        assert len(etags) == 3
        await write_path(mount, b"k", b"longer")
        info = await bucket.head(b"k")
        assert (info.etag[-2:], info.headers, info.checksums) == ("-1", {}, {})


async def test_a_record_on_other_content_keeps_only_its_headers():
    """Another site, a restore and `cp -a` all copy the record and count `dataver` anew."""
    async with open_bucket(new_leader()) as bucket:
        fs, first = bucket.fs, await put(bucket, b"k", b"aaa", color="red")
        await write_path(fs, b"copy", b"bbb")
        old, new = await resolve(fs, b"k"), await resolve(fs, b"copy")
        for name in (records.OBJECT_XATTR, records.CONTENT_XATTR):
            await fs.setxattr(new.ino, name, await fs.getxattr(old.ino, name))
        await fs.setattr(new.ino, mtime=old.mtime)
        info = await bucket.head(b"copy")
        assert (info.headers, info.checksums) == (first.headers, {})
        assert info.etag != first.etag


async def test_malformed_records_are_ignored():
    async with open_bucket(new_leader()) as bucket:
        etag = (await put(bucket, b"k", b"x")).etag
        attr = await resolve(bucket.fs, b"k")
        good = records.ObjectRecord(etag, {"a": "b"}, {})
        bad = [
            {"etag": '"'},
            {"headers": {"a": "\r\n"}},
            {"checksums": {1: 2}},
            {"checksums": {"crc32": " \u20ac"}},
            {"part_runs": [(1, 1 << 60)]},
        ]
        values = [pack((records.version_of(attr), *good._replace(**each))) for each in bad]
        for value in (b"", b"\xc1", b"\x81\x80\x01", pack(7), *values):
            await bucket.fs.setxattr(attr.ino, records.OBJECT_XATTR, records.OBJECT_MAGIC + value)
            info = await bucket.head(b"k")
            assert (info.etag[-2:], info.headers) == ("-1", {})
        value = pack((records.version_of(attr), *good._replace(part_runs=[(9, 2)])))
        await bucket.fs.setxattr(attr.ino, records.OBJECT_XATTR, records.OBJECT_MAGIC + value)
        assert (await bucket.head(b"k")).parts == ()
        with refused("MetadataTooLarge"):
            await put(bucket, b"k", a="x" * records.MAX_HEADERS)


async def test_the_stored_formats_are_stable():
    record = records.ObjectRecord("0" * 32 + "-2", {"a": "b"}, {"crc32": "AA=="}, ((3, 2),), "id")
    begun = records.UploadInfo(b"k", "id", 5, {"a": "b"}, "crc32", "COMPOSITE")
    attr = Attr(ROOT_INO, items.Inode(items.REG, 0o644, size=6, mtime=7, dataver=8))
    async with filesystem(new_leader()) as fs:
        txn = fs.session.view.begin()
        records.write_object(txn, attr, record, 0)
        records.write_upload(txn, ROOT_INO, begun)
        set_attr(txn, ROOT_INO, 0, uid=1, gid=2, mode=0o750)
        records.mark_parent(txn, ROOT_INO, 0)
        values = [
            get_xattr(txn, ROOT_INO, b"user.dfs.s3" + n) for n in (b"", b".upload", b".parent")
        ]
        golden = Path(__file__).parents[3] / "data" / "s3-records-v1.txt"
        assert [value.hex() for value in values] == golden.read_text().split()
        assert records.describe(txn, b"k", attr) == (b"k", 6, 7, *record)
        assert records.read_upload(txn, ROOT_INO, "id") == begun
        txn.put(items.group(ROOT_INO, items.EXTENT) + bytes(8), b"extent")
        records.write_object(txn, attr, record, 0)
        mark = get_xattr(txn, ROOT_INO, b"user.dfs.s3.content")
        assert mark.hex() == golden.with_name("s3-content-v1.txt").read_text().strip()
        txn.put(items.group(ROOT_INO, items.EXTENT) + bytes(8), b"converted")
        records.write_object(txn, attr, record, 0)
        txn.put(items.group(ROOT_INO, items.EXTENT) + bytes(8), b"extent")
        mark_converted(txn, ROOT_INO, {b"extent": b"converted"})
        assert get_xattr(txn, ROOT_INO, b"user.dfs.s3.content." + mark.hex().encode()) == b""


@pytest.mark.parametrize("target", ["same", "clone", "unrelated"])
async def test_a_copy_moves_data_only_between_unrelated_volumes(target, monkeypatch):
    monkeypatch.setattr(sharing, "STEP", 2)
    leader, volume = new_leader(), b"o" * 16
    leader.create(volume, PARAMS | ({"salt": b"another salt ..."} if target == "unrelated" else {}))
    async with (
        open_bucket(leader) as source,
        open_filesystem(
            leader.client(), volume, lambda _: leader.chunk_client(), delegate=False
        ) as fs,
    ):
        await fs.session.transact(lambda txn: make_root(txn, 1))
        attr, handle = await source.fs.create(ROOT_INO, b"sparse", 0o644)
        for n in range(1, 10):
            await source.fs.write(handle, n * 30_000, DATA[n : None if n % 3 else 50])
            await source.fs.flush(handle)
        await source.fs.setattr(attr.ino, size=400_000)
        await source.fs.release(handle)
        bucket, puts = source if target == "same" else Bucket(fs), leader.chunks.puts
        async with source.open(b"sparse") as opened:
            info = await bucket.copy(opened, b"copy", {"a": "b"})
            assert (leader.chunks.puts > puts) == (target == "unrelated")
            assert await get(bucket, b"copy") == await content(opened)
        async with bucket.open(b"copy") as opened:
            again = await bucket.copy(opened, b"copy")
        assert (again.etag, again.headers) == (info.etag, {"a": "b"})


@SMALL_AND_LARGE
async def test_puts_and_copies_obey_the_quota(data):
    async with open_bucket(new_leader(quota_bytes=len(data) + 2)) as bucket:
        await put(bucket, b"k", data)
        async with bucket.open(b"k") as opened:
            for write in (put(bucket, b"d/new", data), bucket.copy(opened, b"d/new")):
                with pytest.raises(FsError) as raised:
                    await write
                assert raised.value.errno == errno.EDQUOT
        assert await usage(bucket) == (len(data), 1)


async def test_the_metadata_of_an_encrypted_volume_has_no_content_or_digest():
    leader, body = new_leader(), BytesBody(b"secret")
    async with filesystem(leader) as fs:
        secret = items.encode_secret(bytes(16), 15, bytes(60))
        await fs.session.transact(lambda txn: txn.put(items.SECRET_KEY, secret))
    async with open_bucket(leader) as bucket:
        bucket.fs.chunk_store.encrypts = True
        info = await bucket.put(b"k", body, {})
        assert info.etag == (await bucket.head(b"k")).etag
        begun = await upload(bucket, b"m", b"secret")
        stored = b"".join(value for _, value in bucket.fs.session.view.scan())
        for text in ("secret", body.md5.hex(), body.checksums["sha1"]):
            assert text.encode() not in stored
        await bucket.uploads.complete(*begun, ALWAYS)
        assert await get(bucket, b"k") == await get(bucket, b"m") == b"secret"


async def test_a_session_with_write_leases_is_refused():
    async with filesystem(new_leader(), delegate=True) as fs:
        with pytest.raises(ValueError, match="delegate=False"):
            Bucket(fs)


async def test_only_files_and_directories_stored_as_keys_count_as_content(monkeypatch):
    monkeypatch.setattr(emptiness, "PAGE", 2)
    leader, names = new_leader(), [b"%d" % n for n in range(5)]
    async with open_bucket(leader) as bucket, open_bucket(leader, 2, mode="ro") as reader:
        top = await bucket.fs.mkdir(ROOT_INO, b"top", 0o755)
        for name in names:
            await bucket.fs.mkdir(top.ino, name, 0o755)
        await upload(bucket, b"unfinished", b"part")
        for key in [b"top/%s/%s" % (n, last) for n in names for last in (b"d/", b".dfs-s3/f")]:
            await put(bucket, key, b"")
            assert await reader.find_content() == key
            await bucket.delete(key)
            assert await reader.find_content() is None


async def test_a_body_over_the_quota_is_refused_unread_and_with_its_size():
    async with open_bucket(new_leader(quota_bytes=10_000)) as bucket:
        await put(bucket, b"k", b"four")
        body = BytesBody(DATA)
        with pytest.raises(FsError, match=r"4 B in use, so there is no room for 19\.5 KiB more"):
            await bucket.put(b"new", body, {})
        assert b"".join([block async for block in body]) == DATA
        assert await usage(bucket) == (4, 1)


@SMALL_AND_LARGE
async def test_a_body_needs_no_declared_length(data):
    body = BytesBody(data)
    body.length = None
    async with open_bucket(new_leader()) as bucket:
        await bucket.put(b"k", body, {})
        assert await get(bucket, b"k") == data


@pytest.mark.parametrize(
    "operation",
    [
        pytest.param(lambda bucket: bucket.head(b"k"), id="head"),
        pytest.param(lambda bucket: get(bucket, b"k"), id="get"),
        pytest.param(listed, id="list"),
        pytest.param(lambda bucket: put(bucket, b"k", b"x"), id="small put"),
        pytest.param(lambda bucket: put(bucket, b"k", DATA), id="large put"),
        pytest.param(lambda bucket: put(bucket, b"k", b"x", Condition("*")), id="put if"),
        pytest.param(lambda bucket: bucket.delete(b"k"), id="delete"),
        pytest.param(lambda bucket: bucket.delete(b"k", Condition("*")), id="delete if"),
    ],
)
async def test_without_a_quorum_concurrent_requests_wait_for_one_timeout(operation):
    async def fail():
        with trio.fail_after(bucket.fs.session.deadline + 2), pytest.raises((FsError, S3Error)):
            await operation(bucket)

    async with open_bucket(new_leader()) as bucket:
        await put(bucket, b"k", DATA)
        bucket.fs.session.cluster.rpc.down = {1, 2, 3}
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(fail)
                await trio.sleep(0.1)
        assert not bucket.fs.files.table.files
        bucket.fs.session.cluster.rpc.down = set()
        await operation(bucket)
