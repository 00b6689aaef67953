"""Steps of the stories in which the holder of a lock is cut off and returns."""

import errno

import trio

from dfs.client.reintegration.crash import AfterConflict
from dfs.errors import FsError
from tests.sim.client_scene import FLOCK, lease_whole_volume, locked_file


async def holder_with_lock(scene, spec=FLOCK, **options):
    """A client with the write lease that holds a lock, and has borrowed the lock table."""
    options.setdefault("after_conflict", AfterConflict.FENCE)
    fs = await scene.mount("holder", **options)
    await lease_whole_volume(fs)
    await trio.sleep(3)  # The leader may move.
    ino, handle = await locked_file(fs, spec=spec)
    await fs.session.commit_pending()
    return fs, ino, handle


async def take_over(scene):
    """Cut the holder off, and return another client once the lease is revoked."""
    scene.world.network.isolate("holder")
    return await scene.mount("other")


async def come_back(scene, fs):
    scene.world.network.heal()
    for _ in range(240):
        if fs.session.generation > 1 or fs.session.has_ended:
            return
        await trio.sleep(0.5)
    raise AssertionError("the client has neither a new session nor is it fenced")


async def try_lock(fs, ino, spec=FLOCK, *, shared=False):
    """Take a lock and release it again; returns whether it was free."""
    handle = await fs.open(ino, writable=True)
    try:
        await fs.lock(handle, spec, shared=shared, wait=False)
    except FsError as e:
        if e.errno != errno.EAGAIN:
            raise
        return False
    finally:
        await fs.release(handle)
    await trio.sleep(0.1)
    return True
