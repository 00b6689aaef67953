"""Copies of ACLs on mounts that cannot set new ones. A refused copy would widen the access."""

import errno
from random import Random

import pytest

from dfs.base.idmap import IdMap
from dfs.base.ids import ROOT_INO
from dfs.client.posix import acl
from dfs.fuse.binding import FUSEError
from dfs.fuse.callers import Requester
from dfs.fuse.handlers.attributes import KEEP_SET_GID
from dfs.fuse.ids.mapped import MappedOperations
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from tests.sim.surviving_mounts import surviving
from tests.sim.volume_setup import make_volume
from tests.unit.client.support import filesystem, new_leader, write_file
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers

CALLER = Requester(0, 0, 0, 0)


def writable_for(uid):
    rest = [(acl.GROUP_OBJ, 0, 0), (acl.MASK, 6, 0), (acl.OTHER, 0, 0)]
    return acl.encode([(acl.USER_OBJ, 6, 0), (acl.USER, 6, uid), *rest])


async def original_and_copy(fs):
    original, copy = [await write_file(fs, ROOT_INO, name, b"") for name in (b"a", b"b")]
    await fs.setxattr(original, acl.ACCESS, writable_for(1000))
    return original, copy


async def test_a_mount_without_extended_attributes_lists_the_acls():
    async with filesystem(new_leader()) as fs:
        original, _ = await original_and_copy(fs)
        await fs.setxattr(original, b"user.hidden", b"1")
        mount = handlers(fs, RecordingInvalidator(), enforce_acls=True)
        assert await mount.listxattr(original, CALLER) == [acl.ACCESS]


async def test_an_acl_is_copied_although_its_user_maps_back_to_another():
    async with filesystem(new_leader()) as fs:
        original, copy = await original_and_copy(fs)
        uids = IdMap.parse(["1000:2000"])
        mount = handlers(fs, RecordingInvalidator(), MappedOperations, enforce_acls=True, uids=uids)
        shown = await mount.getxattr(original, acl.ACCESS, CALLER)
        await mount.setxattr(copy, acl.ACCESS, shown, CALLER, KEEP_SET_GID)
        assert await mount.getxattr(copy, acl.ACCESS, CALLER) == shown


async def test_an_acl_that_a_killed_process_has_shown_can_be_copied():
    async with make_whole_cluster(Random(1)) as world:
        await make_volume(world, "v")
        async with surviving(world, "mount") as (mount,):
            first = await mount.restore(logged=True, enforce_acls=True)
            original, copy = await original_and_copy(mount.fs)
            cached = await first.getxattr(original, acl.ACCESS, CALLER)
            mount.kill()
            await mount.start()
            second = await mount.restore(enforce_acls=True)
            await second.setxattr(copy, acl.ACCESS, cached, CALLER, KEEP_SET_GID)
            assert await mount.fs.getxattr(copy, acl.ACCESS) == cached
            with pytest.raises(FUSEError) as refused:
                await second.setxattr(copy, acl.ACCESS, writable_for(5), CALLER, KEEP_SET_GID)
            assert refused.value.errno == errno.EOPNOTSUPP
