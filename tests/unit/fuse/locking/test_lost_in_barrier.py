"""A lock that is lost between its grant and the reply to the program."""

import errno
import fcntl
from types import SimpleNamespace

import pytest

from dfs.errors import FsError
from dfs.fuse.locking.mount_locks import MountLocks
from tests.unit.client.support import filesystem, new_leader


async def test_a_lock_that_is_lost_in_the_barrier_is_not_reported_as_taken():
    async with filesystem(new_leader()) as fs:

        async def cross(_ino, _pid):
            if not fs.crashes.revoked_upto:  # A reintegration finds the lock contested.
                fs.crashes.stop_programs()
            await fs.session.refresh()

        fs.session.locks.keep_local()
        locks = MountLocks(fs, SimpleNamespace(is_clear=lambda _ino: False, cross=cross))
        attr, handle = await fs.create(1, b"f", 0o644)
        lock = SimpleNamespace(start=0, end=9, kind=fcntl.F_WRLCK, pid=7)
        with pytest.raises(FsError) as e:
            await locks.set(attr.ino, handle, 1, lock, flock=False, wait=True)
        assert e.value.errno == errno.EIO
        assert not fs.session.locks.any_held
        handle = await fs.open(attr.ino, writable=True)
        await locks.set(attr.ino, handle, 1, lock, flock=False, wait=True)
