"""A site that is restored from a disk image does not repeat the last changes in that image."""

import pytest
import trio

from dfs.client import states
from tests.sim.linked_sites import linked, sent, write

pytestmark = pytest.mark.full


async def snapshot_names(volumes, volume):
    info = await volumes.find(volume)
    return [s.name for s in await volumes.read(lambda txn: states.snapshots(txn, info.volume_id))]


@pytest.mark.parametrize(("later_writer", "is_live"), [("a", False), ("a", True), ("b", True)])
async def test_writes_just_before_an_image_revive_nothing(later_writer, is_live):
    async with linked() as (a, b):
        first_writer = b if later_writer == "a" else a
        await write(first_writer, edited=b"1", untouched=b"1")
        await sent(first_writer)
        if is_live:
            a.pause_worker(3)
        else:
            a.kill_worker()
        await write(a, edited=b"2", deleted=b"2", kept=b"2")
        image = a.take_image()
        if not is_live:
            a.start_worker()
        await sent(a)
        writer = a if later_writer == "a" else b
        await write(writer, edited=b"3")
        async with writer.mount() as volume:
            await volume.remove("deleted")
        await sent(writer)

        await a.power_cut(5, image)
        a.kill_worker()
        await trio.sleep(1)
        await write(a, untouched=b"after the restore", new=b"4")
        a.start_worker()
        for site in a, b:
            await sent(site)
        expected = {"edited": b"3", "kept": b"2", "untouched": b"after the restore", "new": b"4"}
        assert await a.files() == await b.files() == expected
        assert any(map(states.is_partial, await a.operate(snapshot_names)))


async def test_writes_in_an_image_stay_if_they_have_reached_no_other_site():
    async with linked() as (a, b):
        await write(a, edited=b"1")
        await sent(a)
        b.cut_off()
        await write(a, edited=b"2")
        image = a.take_image()
        await write(a, edited=b"3")
        await trio.sleep(3)
        await a.power_cut(5, image)
        b.cut_off(cut=False)
        await sent(a)
        assert await a.files() == await b.files() == {"edited": b"2"}


async def test_writes_in_an_image_stay_if_the_site_has_run_from_an_older_image_meanwhile():
    async with linked() as (a, b):
        await write(a, edited=b"1")
        await sent(a)
        a.kill_worker()
        older = a.take_image()
        await write(a, edited=b"2", new=b"2")
        newer = a.take_image()
        await a.power_cut(5, older)
        await write(a, other=b"3")
        await sent(a)
        await a.power_cut(5, newer)
        for site in a, b:
            await sent(site)
        assert await a.files() == await b.files() == {"edited": b"2", "new": b"2", "other": b"3"}
