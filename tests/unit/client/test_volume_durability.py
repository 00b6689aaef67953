"""What a `Volume` call reports as committed survives the sudden end of the program."""

import contextlib
import errno
import io

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.paths import read_path, walk
from dfs.client.volume import File, Volume
from dfs.errors import FsError
from tests.unit.client.session.lease_holders import delegating, holder
from tests.unit.client.support import VOLUME, filesystem, revoke_and_change


async def write_and_raise(volume):
    with contextlib.suppress(ZeroDivisionError):
        async with volume.open("d/new", "wb") as file:
            await file.write(b"data")
            raise ZeroDivisionError


def write_and(method):
    async def change(volume):  # the file is never closed
        attr, handle = await volume.fs.create((await volume.stat("d")).ino, b"new", 0o644)
        file = File(volume.fs, handle, attr.ino, appends=False)
        await file.lock()
        await file.write(b"data")
        await getattr(file, method)()

    return change


OLD, NEW = {b"d/old": b"old"}, {b"d/old": b"old", b"d/new": b"data"}
CHANGES = {
    "write_bytes": (lambda v: v.write_bytes("d/new", b"data"), NEW),
    "write_text": (lambda v: v.write_text("d/old", ""), {b"d/old": b""}),
    "copy_in": (lambda v: v.copy_in(io.BytesIO(b"data"), "d/new"), NEW),
    "flush": (write_and("flush"), NEW),
    "sync": (write_and("sync"), NEW),
    "unlock": (write_and("unlock"), NEW),
    "a block that raises": (write_and_raise, NEW),
    "mkdir": (lambda v: v.mkdir("d/a"), {**OLD, b"d/a": None}),
    "parents": (lambda v: v.mkdir("d/a/b", parents=True), {**OLD, b"d/a": None, b"d/a/b": None}),
    "rename": (lambda v: v.rename("d/old", "d/new"), {b"d/new": b"old"}),
    "remove": (lambda v: v.remove("d/old"), {}),
    "symlink": (lambda v: v.symlink("d/link", "old"), {**OLD, b"d/link": None}),
}


@pytest.mark.parametrize("name", CHANGES)
async def test_a_change_survives_the_end_of_the_program(name):
    change, expected = CHANGES[name]
    leader = delegating()
    async with holder(leader, flush=False) as fs:
        volume = Volume(fs, None)
        await volume.mkdir("d")
        await volume.write_bytes("d/old", b"old")
        await fs.session.commit_pending()
        await change(volume)
        fs.rpc.down = {1, 2, 3}  # the program sends nothing more
        leader.revoke(VOLUME)
        async with filesystem(leader, seed=2, mode="ro") as other:
            found = {
                path: await read_path(other, path) if attr.is_file else None
                async for path, attr in walk(other, b"d", await other.lookup(ROOT_INO, b"d"))
            }
    assert found == {b"d": None, **expected}


async def test_a_change_that_is_lost_before_the_sync_is_reported(monkeypatch):
    leader = delegating()
    async with holder(leader, flush=False) as fs:
        volume = Volume(fs, None)
        await volume.write_bytes("old", b"old")

        async def lose_the_session(ino):
            revoke_and_change(leader, ino)
            await trio.sleep(3)

        monkeypatch.setattr(fs.files, "check_unlinked", lose_the_session)
        with pytest.raises(FsError) as caught:
            await volume.remove("old")
        assert caught.value.errno == errno.EIO
        assert await volume.exists("old")
