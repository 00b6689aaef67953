"""A write without a lease whose program is killed takes effect at once or never."""

import contextlib
from unittest import mock

import pytest
import trio

from dfs.client.data.listener import DataListener
from tests.sim.rival_mounts import OLD, over, play

KILLED = b"killed"


@contextlib.contextmanager
def without_lease(fs):
    with mock.patch.object(fs.session, "may_buffer", return_value=False):
        yield


async def killed_after(seconds, call):
    with trio.move_on_after(seconds) as scope:
        await call
    assert scope.cancelled_caught


def write(scene, appends):
    fs = scene.fs
    return fs.append(scene.handle, KILLED) if appends else fs.write(scene.handle, 0, KILLED)


@contextlib.contextmanager
def held_transactions(fs, *, after_commit=False):
    """Transactions wait for the end of the block, either to start or to return."""
    transact = fs.session.transact
    released = trio.Event()

    async def held(*arguments, **options):
        if not after_commit:
            await released.wait()
        result = await transact(*arguments, **options)
        await released.wait()
        return result

    with mock.patch.object(fs.session, "transact", held):
        yield
    released.set()


async def require_unharmed(scene):
    """The mount has nothing left to commit, and no loss or conflict to report."""
    await trio.sleep(10)
    assert not scene.fs.files.dirty.files
    await scene.fs.fsync(scene.handle)
    assert not scene.fs.session.has_ended


@pytest.mark.parametrize("appends", [False, True])
def test_a_write_that_is_cancelled_in_the_queue_never_lands(appends):
    async def story(scene):
        async with scene.fs.handles.file(scene.handle).file.turn:
            with without_lease(scene.fs):
                await killed_after(0.5, write(scene, appends))
            await scene.rival.write(scene.theirs, 0, b"new")
        await require_unharmed(scene)

    assert play(story) == (over(OLD, b"new"), [])


def test_a_write_that_is_cancelled_during_an_outage_does_not_land_on_newer_data():
    async def story(scene):
        await scene.fs.session.refresh()
        with without_lease(scene.fs):
            scene.world.network.isolate("holder")
            await killed_after(0.5, write(scene, appends=False))
        assert scene.fs.handles.file(scene.handle).file.queued, "its commit has not started"
        await scene.rival.write(scene.theirs, 0, b"new")
        scene.world.network.heal()
        await require_unharmed(scene)

    assert play(story) == (over(OLD, b"new"), [])


@pytest.mark.parametrize("has_landed", [False, True])
def test_an_append_that_follows_a_cancelled_one_lands_once_at_the_end(has_landed):
    async def story(scene):
        fs = scene.fs
        listener = mock.Mock(spec=DataListener)
        fs.files.table.listeners.append(listener)
        with held_transactions(fs, after_commit=has_landed):
            with without_lease(fs):
                await killed_after(0.5, write(scene, appends=True))
            with mock.patch.object(fs.session, "may_buffer", return_value=True):
                await fs.append(scene.handle, b"next")
            listener.reset_mock()
        await require_unharmed(scene)
        # Since the cancellation, the kernel may have cached the file without the append.
        assert listener.writes_discarded.called == has_landed

    assert play(story) == (OLD + KILLED * has_landed + b"next", [])


def test_a_cancelled_write_takes_no_accepted_write_with_it():
    """An earlier change in the queue commits it, and then a write of the same length follows."""

    async def story(scene):
        fs = scene.fs
        file = fs.handles.file(scene.handle).file
        async with file.turn, trio.open_nursery() as nursery:
            with without_lease(fs):
                nursery.start_soon(write, scene, False)
                await trio.sleep(0.5)
            assert await fs.files.commits.commit_in_turn(file)
            with mock.patch.object(fs.session, "may_buffer", return_value=True):
                await fs.write(scene.handle, 10, KILLED.upper())
                nursery.cancel_scope.cancel()
                await trio.lowlevel.cancel_shielded_checkpoint()
        await require_unharmed(scene)

    assert play(story) == (over(over(OLD, KILLED), KILLED.upper(), 10), [])


def test_a_cancelled_write_beside_cached_pages_is_saved_with_them_if_it_is_overtaken():
    async def story(scene):
        fs = scene.fs
        with without_lease(fs):
            async with fs.handles.file(scene.handle).file.turn:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(killed_after, 0.5, write(scene, appends=False))
                    await trio.sleep(0.25)
                    await fs.write(scene.handle, 10, b"page", cached=True)
                await scene.rival.write(scene.theirs, 0, b"new")
        await trio.sleep(10)

    assert play(story) == (over(OLD, b"new"), [(b"f", over(over(OLD, KILLED), b"page", 10))])
