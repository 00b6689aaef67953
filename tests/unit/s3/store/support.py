"""Buckets on the in-memory cluster, and short forms of their operations."""

import contextlib
import hashlib

import pytest
import trio

from dfs.client.data.quotas.quota import read_usage
from dfs.s3.errors import S3Error
from dfs.s3.store.bucket import Bucket
from dfs.s3.store.multipart import ChosenPart
from dfs.s3.store.objects import ALWAYS
from tests.unit.client.support import filesystem


class BytesBody:
    """A request body. `at_end` is awaited after the last block."""

    def __init__(self, data, at_end=trio.lowlevel.checkpoint):
        self.length = len(data)
        self.md5 = hashlib.md5(data).digest()
        self.checksums = {"sha1": hashlib.sha1(data).hexdigest()}
        self._blocks = [block for block in (data[:3000], data[3000:7000], data[7000:]) if block]
        self._at_end = at_end

    def __aiter__(self):
        return self

    async def __anext__(self):
        if self._blocks:
            return self._blocks.pop(0)
        await self._at_end()
        raise StopAsyncIteration


@contextlib.asynccontextmanager
async def open_bucket(leader, seed=1, **options):
    """A `Bucket` with its file system as `.fs`."""
    async with filesystem(leader, seed=seed, **options) as fs:
        bucket = Bucket(fs)
        bucket.fs = fs
        yield bucket


@contextlib.contextmanager
def refused(code):
    with pytest.raises(S3Error) as raised:
        yield
    assert raised.value.code == code


async def put(bucket, key, data=b"", condition=ALWAYS, **headers):
    return await bucket.put(key, BytesBody(data), headers, condition)


async def content(opened, *span):
    return b"".join([block async for block in opened.read(*span)])


async def get(bucket, key, *span):
    async with bucket.open(key) as opened:
        return await content(opened, *span)


async def upload(bucket, key, *parts):
    """Upload parts, and return the arguments that complete the upload."""
    upload_id, chosen = (await bucket.uploads.create(key, {"color": "red"})).id, []
    for number, data in enumerate(parts, 1):
        part = await bucket.uploads.put_part(key, upload_id, number, BytesBody(data))
        chosen.append(ChosenPart(number, part.etag, part.checksums))
    return key, upload_id, chosen


async def listed(bucket, prefix=b"", delimiter=b"", after=b"", limit=1000):
    """The keys and common prefixes of all pages."""
    found = []
    while after is not None:
        page = await bucket.list(prefix, delimiter, after, limit)
        keys, after = [info.key for info in page.objects], page.next_after
        assert (keys, page.prefixes) == (sorted(keys), sorted(page.prefixes))
        size = len(keys + page.prefixes)
        assert size == limit if after else bool(found) <= size <= limit
        found += sorted(keys + page.prefixes)
    return found


async def usage(bucket):
    """The bytes and inodes of the volume, without its root."""
    size, inodes = await read_usage(bucket.fs.session)
    return size, inodes - 1
