"""A file system without the key of an encrypted volume stores no file data."""

import errno

import pytest

from dfs.base.ids import ROOT_INO
from dfs.errors import FsError
from dfs.volume import items
from tests.unit.client.support import filesystem, new_leader, read_file, write_file


async def test_files_of_an_encrypted_volume_are_not_opened_for_writing_without_the_key():
    leader = new_leader()
    async with filesystem(leader) as fs:
        ino = await write_file(fs, ROOT_INO, b"old", b"content")
        secret = items.encode_secret(bytes(16), 15, bytes(60))
        await fs.session.transact(lambda txn: txn.put(items.SECRET_KEY, secret))
    async with filesystem(leader, seed=1) as fs:
        for attempt in (
            lambda: fs.create(ROOT_INO, b"new", 0o644),
            lambda: fs.create_unnamed(ROOT_INO, 0o644),
            lambda: fs.open(ino, writable=True, truncate=True),
        ):
            with pytest.raises(FsError) as e:
                await attempt()
            assert e.value.errno == errno.ENOKEY
        assert await read_file(fs, ino) == b"content"
