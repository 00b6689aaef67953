"""Locks of a mount: the kernel forgets old pages before a program has the lock."""

import errno
import fcntl
from types import SimpleNamespace

import pytest

from dfs.client.data.filelocks import Claim
from dfs.errors import FsError
from dfs.fuse.kernel.locks import Lock
from dfs.fuse.locks import MountLocks
from dfs.ids import ROOT_INO
from tests.unit.client.support import filesystem, new_home


@pytest.mark.parametrize("willing", [True, False])
async def test_nobody_has_a_lock_before_the_kernel_has_forgotten_old_pages(willing):
    done = []

    async def lock(*_, **__):
        done.append("locked")

    async def unlock(*_, **__):
        done.append("unlocked")

    async def wait_inode(ino, _timeout):
        done.append(ino)
        return willing

    kernel = SimpleNamespace(knows=lambda _: False, wait_inode=wait_inode)
    table = MountLocks(SimpleNamespace(lock=lock, unlock=unlock), kernel)
    wanted = Lock(0, 9, fcntl.F_WRLCK, 1)
    if willing:
        await table.set(5, 1, 7, wanted, flock=True, wait=True)
        assert done == ["locked", 5]
        return
    with pytest.raises(FsError) as caught:
        await table.set(5, 1, 7, wanted, flock=True, wait=True)
    assert caught.value.errno == errno.EIO
    assert done == ["locked", 5, "unlocked"]


async def test_a_close_concerns_the_locks_of_its_own_file_only():
    async with filesystem(new_home()) as fs:
        handles = [
            (await fs.create(ROOT_INO, name, 0o644, exclusive=False))[1]
            for name in (b"database", b"database", b"journal")
        ]
        await fs.lock(handles[0], Claim(1))
        assert [*map(MountLocks(fs, None).idle, handles)] == [False, False, True]
