"""Simulated clients that hold the write lease."""

import contextlib

import trio

from dfs.base.ids import ROOT_INO
from dfs.errors import FsError
from tests.unit.client.support import filesystem, new_leader


def delegating(**params):
    leader = new_leader(**params)
    leader.delegates = True
    return leader


@contextlib.asynccontextmanager
async def holder(leader, *, seed=1, **options):
    """A file system that holds the write lease."""
    async with filesystem(leader, seed=seed, delegate=True, **options) as fs:
        await hold(fs)
        yield fs


async def hold(fs):
    with trio.fail_after(30):
        i = 0
        while not fs.session.rights().writable:
            with contextlib.suppress(FsError):
                await fs.mkdir(ROOT_INO, b"warm%d" % i, 0o755)
            i += 1
            await trio.sleep(0.1)
    await fs.session.commit_pending()
