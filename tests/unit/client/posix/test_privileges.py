"""Changes through the library take a file's set-ID bits and capabilities away."""

import pytest

from dfs.base.ids import ROOT_INO
from dfs.client.posix.privileges import CAPABILITY
from tests.unit.client.support import filesystem, new_leader

CHANGES = {
    "write": lambda fs, _ino, fh: fs.write(fh, 0, b"new"),
    "append": lambda fs, _ino, fh: fs.append(fh, b"new"),
    "truncate": lambda fs, ino, _fh: fs.setattr(ino, size=1),
    "hole": lambda fs, _ino, fh: fs.clear(fh, 0, 2),
    "copy": lambda fs, _ino, fh: fs.copy(fh, 0, fh, 10, 3),
    "chown": lambda fs, ino, _fh: fs.setattr(ino, uid=7),
}


@pytest.mark.parametrize("delegate", [False, True])
@pytest.mark.parametrize("change", CHANGES)
async def test_a_change_removes_the_privileges_that_were_set_before_it(change, delegate):
    leader = new_leader()
    leader.delegates = delegate
    async with filesystem(leader, delegate=delegate) as fs:
        attr, fh = await fs.create(ROOT_INO, b"program", 0o755)
        await fs.write(fh, 0, b"old")
        await fs.setxattr(attr.ino, CAPABILITY, b"all")
        await fs.setxattr(attr.ino, b"user.other", b"stays")
        await fs.setattr(attr.ino, mode=0o6755)
        await fs.fsync(fh)
        assert await fs.getxattr(attr.ino, CAPABILITY) == b"all"

        await CHANGES[change](fs, attr.ino, fh)
        await fs.fsync(fh)
        assert await fs.listxattr(attr.ino) == [b"user.other"]
        assert (await fs.getattr(attr.ino)).mode == 0o755
