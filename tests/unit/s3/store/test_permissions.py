"""S3 requests keep what a mount has set on files and directories."""

from random import Random

import pytest

from dfs.base.ids import ROOT_INO
from dfs.client.paths import resolve, write_path
from dfs.client.posix import acl
from dfs.client.volumes.quota_settings import set_quota
from dfs.s3.store import multipart
from dfs.s3.store.multipart import ChosenPart
from dfs.s3.store.objects import Condition
from tests.property.access_model import random_acl
from tests.unit.client.support import new_leader
from tests.unit.s3.store.support import get, listed, open_bucket, put, refused, upload

DATA = Random(1).randbytes(12_000)
SETTINGS = {
    "owner": lambda fs, ino: fs.setattr(ino, uid=7),
    "mode": lambda fs, ino: fs.setattr(ino, mode=0o750),
    "set-group-ID": lambda fs, ino: fs.setattr(ino, mode=0o2755),
    "ACL": lambda fs, ino: fs.setxattr(ino, acl.ACCESS, random_acl(Random(1), (5, 7))),
    "default ACL": lambda fs, ino: fs.setxattr(ino, acl.DEFAULT, random_acl(Random(1), (5, 7))),
    "attribute": lambda fs, ino: fs.setxattr(ino, b"security.NTACL", b"of Samba"),
    "quota": lambda fs, ino: set_quota(fs.session, ino, 1 << 20),
}


@pytest.mark.parametrize("setting", SETTINGS)
async def test_directory_with_settings_of_its_own_outlives_its_key(setting):
    async with open_bucket(new_leader()) as bucket:
        fs = bucket.fs
        await fs.mkdir(ROOT_INO, b"plain", 0o755)
        red = (await fs.mkdir(ROOT_INO, b"red", 0o755)).ino
        await SETTINGS[setting](fs, red)
        assert await listed(bucket) == [b"plain/", b"red/"]
        for _ in range(2):
            for key in await listed(bucket):
                await bucket.delete(key)
            assert (await listed(bucket), await fs.find(ROOT_INO, b"plain")) == ([], None)
            await put(bucket, b"red/file")
            assert (await resolve(fs, b"/red")).ino == red


@pytest.mark.parametrize("setting", SETTINGS)
async def test_a_prefix_with_new_settings_is_listed_only_while_it_has_keys(setting):
    async with open_bucket(new_leader()) as bucket:
        fs = bucket.fs
        days = [b"base/%d/" % number for number in range(20)]
        for day in days:
            await put(bucket, day + b"info")
            await SETTINGS[setting](fs, (await resolve(fs, b"/" + day[:-1])).ino)
        while days:
            assert await listed(bucket, delimiter=b"/") == [b"base/"]
            assert await listed(bucket, b"base/", b"/") == sorted(days)
            await bucket.delete(days.pop() + b"info")
        assert await listed(bucket, delimiter=b"/") == await listed(bucket) == []
        await write_path(fs, b"/base/7/by a mount", b"")
        assert await listed(bucket, delimiter=b"/") == [b"base/"]
        assert await listed(bucket, b"base/", b"/") == [b"base/7/"]


async def write(bucket, how, key):
    """Store the content of the file `source` under a key."""
    if how == "put":
        await put(bucket, key, DATA)
    elif how == "small":
        await put(bucket, key, b"inline")
    elif how == "parts":
        await bucket.uploads.complete(*await upload(bucket, key, DATA))
    else:
        async with bucket.open(b"source") as source:
            if how == "copy":
                await bucket.copy(source, key)
                return
            begun = (await bucket.uploads.create(key, {})).id
            part = await bucket.uploads.copy_part(key, begun, 1, source, 0, len(DATA))
            await bucket.uploads.complete(key, begun, [ChosenPart(1, part.etag, {})])


@pytest.mark.parametrize("source_mode", [0o644, 0o640], ids=oct)
@pytest.mark.parametrize("how", ["put", "small", "parts", "copy", "copied parts"])
async def test_an_upload_is_private_unless_a_user_has_chosen_its_readers(how, source_mode):
    async with open_bucket(new_leader()) as bucket:
        fs = bucket.fs
        await write_path(fs, b"/source", DATA, source_mode)
        await write_path(fs, b"/public", b"old", 0o644)
        await write_path(fs, b"/chosen", b"old", 0o640)
        team = await fs.mkdir(ROOT_INO, b"team", 0o755)
        await fs.setxattr(team.ino, acl.DEFAULT, acl.encode(acl.from_mode(0o750)))
        expected = {b"new/file": 0o600, b"public": 0o600, b"chosen": 0o640, b"team/file": 0o640}
        for key in expected:
            await write(bucket, how, key)
        expected[b"new"] = 0o700
        assert {key: (await resolve(fs, key)).mode for key in expected} == expected


async def copy_in_parts(bucket, original, ranges):
    upload = (await bucket.uploads.create(b"file", {"color": "red"})).id
    chosen = []
    for number, span in enumerate(ranges, start=1):
        part = await bucket.uploads.copy_part(b"file", upload, number, original, *span)
        chosen.append(ChosenPart(number, part.etag, {}))
    await bucket.uploads.complete(b"file", upload, chosen)


@pytest.mark.parametrize("in_parts", [False, True])
async def test_change_of_metadata_changes_nothing_else(monkeypatch, in_parts):
    monkeypatch.setattr(multipart, "MIN_PART", 5000)
    async with open_bucket(new_leader()) as bucket:
        fs = bucket.fs
        await write_path(fs, b"/file", DATA, 0o4750)
        before = await resolve(fs, b"/file")
        await fs.setxattr(before.ino, b"user.checksum", b"abc")
        await fs.link(before.ino, ROOT_INO, b"other")
        async with bucket.open(b"file") as original:
            if in_parts:
                await copy_in_parts(bucket, original, [(0, 6000), (6000, 12_000)])
            else:
                with refused("PreconditionFailed"):
                    await bucket.copy(original, b"file", {}, Condition(if_match="0" * 32))
                await bucket.copy(original, b"file", {"color": "red"})
        after = await resolve(fs, b"/file")
        assert (after.ino, after.mode, after.mtime) == (before.ino, before.mode, before.mtime)
        assert (after.nlink, await fs.getxattr(after.ino, b"user.checksum")) == (2, b"abc")
        assert (await bucket.head(b"file")).headers == {"color": "red"}
        assert await get(bucket, b"file") == DATA


async def test_copy_onto_itself_in_another_order_is_new_content(monkeypatch):
    monkeypatch.setattr(multipart, "MIN_PART", 5000)
    async with open_bucket(new_leader()) as bucket:
        await put(bucket, b"file", DATA)
        async with bucket.open(b"file") as original:
            await copy_in_parts(bucket, original, [(6000, 12_000), (0, 6000)])
        assert await get(bucket, b"file") == DATA[6000:] + DATA[:6000]
