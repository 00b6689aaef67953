"""Programs that keep a file open while another site replaces or deletes it."""

import errno
from random import Random

import pytest
import trio

from dfs.geo import control
from tests.sim.linked_sites import linked, sent, write

pytestmark = pytest.mark.full


@pytest.mark.parametrize("existed", [True, False])
async def test_a_write_to_a_version_that_has_lost_is_reported(existed):
    async with linked() as (a, b):
        await a.operate(control.set_policy, ["*=newest"])
        if existed:
            await write(a, export=b"old")
        await sent(a)
        a.cut_off()
        async with b.mount() as volume, volume.open("export", "wb") as file:
            await file.write(b"first half")
            await file.sync()
            await trio.sleep(1)
            await write(a, export=b"winner")
            a.cut_off(cut=False)
            await sent(a)
            await file.write(b"second half")
            with pytest.raises(OSError, match="another site") as error:
                await file.sync()
            assert error.value.errno == errno.EIO
            assert volume.fs.files.errors.report.first == ["/export"]
        assert await b.files() == {"export": b"winner"}


async def test_a_write_that_is_crossing_a_slow_link_gets_a_conflict_copy():
    data = Random(1).randbytes(200_000)
    async with linked() as (a, b):
        await write(a, report=b"old")
        await sent(a)
        async with b.mount() as volume, volume.open("report", "r+b") as file:
            b.world.network.add_link(12_500, [volume.fs.session.cluster.rpc.name])
            await file.write(data)
            await write(a, report=b"other")
            await file.sync()
        await sent(a)
        assert set((await b.files()).values()) == {data, b"other"}


async def test_a_file_that_another_site_has_deleted_stays_writable():
    async with linked() as (a, b):
        await a.operate(control.set_policy, ["*=newest"])
        async with b.mount() as volume, volume.open("scratch", "wb") as file:
            await sent(b)
            async with a.mount() as there:
                await there.remove("scratch")
            await sent(a)
            await file.write(b"data")
            await file.sync()
        assert await b.files() == {}
