"""What a mount remembers about the changes of other clients."""

from dfs.base.ids import ROOT_INO
from tests.unit.client.support import filesystem, new_leader, write_file
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers


async def test_a_restarted_mount_remembers_only_changes_of_inodes_that_the_kernel_has():
    leader, kernel = new_leader(), RecordingInvalidator()
    async with filesystem(leader) as fs, filesystem(leader, seed=1) as other:
        cached = await write_file(fs, ROOT_INO, b"cached", b"data")
        kernel.expire_attributes = lambda ino: ino == cached
        cache = handlers(fs, kernel).cache
        cache.inherit()
        await other.setattr(cached, size=1)
        unused = await write_file(other, ROOT_INO, b"unused", b"data")
        await fs.session.refresh()
        assert cached in cache.sizes
        assert unused not in cache.sizes
