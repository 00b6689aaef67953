"""Two simulated mounts that write to the same file."""

import contextlib
import errno
from math import inf
from unittest import mock

import pytest

from dfs.base.ids import ROOT_INO
from dfs.client.data.writing.write_rights import LONG_WRITE
from dfs.client.reintegration.crash import AfterConflict
from dfs.errors import DiskFull, FsError
from dfs.testing.simulator.seeded import run_seeded
from tests.sim.hard_scene import cluster_with_volume, mount, put
from tests.sim.saved_steps import final_state

OURS = b"o" * 2 * LONG_WRITE
OLD = b"." * 4 * LONG_WRITE
FULL = DiskFull("the chunkservers are full")


class Rivals:
    """Two mounts that have the file `f` open."""

    def __init__(self, world, fs, handle, rival, theirs):
        self.world = world
        self.fs = fs
        self.handle = handle
        self.rival = rival
        self.theirs = theirs

    def failing(self, error):
        """Let the first mount store no chunk."""
        return mock.patch.object(self.fs.files.uploads, "wait_durable", side_effect=error)

    async def overtake(self):
        """The rival overwrites the start of a write that has found no space."""
        with self.failing(FULL):
            await self.fs.write(self.handle, 0, OURS)
            await self.rival.write(self.theirs, 0, b"new")

    async def find_conflict(self):
        with pytest.raises(FsError, match="another client may have changed") as caught:
            await self.fs.fsync(self.handle)
        assert caught.value.errno == errno.EIO


@contextlib.asynccontextmanager
async def rivals(world, deadline=inf):
    options = {"coherent_writes": True, "after_conflict": AfterConflict.FENCE}
    async with mount(world, "rival", **options) as rival:
        await put(rival, b"f", OLD)
        ino = (await rival.lookup(ROOT_INO, b"f")).ino
        theirs = await rival.open(ino, writable=True)
        is_finished = False
        try:
            async with mount(world, "holder", deadline=deadline, **options) as fs:
                yield Rivals(world, fs, await fs.open(ino, writable=True), rival, theirs)
                is_finished = True
        except* FsError:  # A fenced file system fails to close.
            if not is_finished:
                raise


def play(story, deadline=inf, seed=1):
    """Return the file `f` and the copies after a story."""
    result = []

    async def run():
        async with cluster_with_volume(seed) as world:
            async with rivals(world, deadline) as scene:
                await story(scene)
            files, copies = await final_state(world)
            result.extend((files[b"f"], copies))

    run_seeded(run, seed=seed)
    return tuple(result)


def over(base, data, at=0):
    return base[:at] + data + base[at + len(data) :]
