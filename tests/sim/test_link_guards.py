"""A failover or a repair at one end of a link does not harm the other end unless it is forced."""

from functools import partial
from random import Random

import pytest
import trio

from dfs.admin.promotion import refuse_beside_source
from dfs.client.fsck import fsck
from dfs.errors import InUse, Unreachable
from dfs.geo import control, linking
from dfs.testing.geo.site_cluster import VOLUME, make_sites
from dfs.volume import items
from dfs.wire.geo_report import MIRROR, SITE
from tests.sim.linked_sites import linked, sent, write


def behind_a_firewall(_credential):
    raise Unreachable("only the nodes reach the source")


async def check(mirror, connect=None):
    await mirror.operate(refuse_beside_source, connect or partial(mirror.connect_to_peer, "dfs"))


@pytest.mark.parametrize("connect", [None, behind_a_firewall])
async def test_a_mirror_is_promoted_only_if_its_source_is_away_or_demoted(connect):
    async with linked(MIRROR) as (a, b):
        with pytest.raises(InUse, match=r"source a is running and writable.*demote.*--force"):
            await check(b, connect)
        a.cut_off()
        await check(b, connect)
        a.cut_off(cut=False)
        await sent(a, MIRROR)
        await a.operate(linking.demote)
        await check(b, connect)


async def test_a_paused_mirror_asks_its_source():
    async with linked(MIRROR) as (_, b):
        await b.operate(control.set_paused, paused=True)
        await trio.sleep(3)
        with pytest.raises(InUse, match="source a is running"):
            await check(b)


@pytest.mark.full
async def test_the_mirror_of_a_mirror_looks_for_the_start_of_the_chain():
    async with make_sites(Random(1), dict.fromkeys("abc", 1)) as (a, b, c):
        await a.add(b, MIRROR)
        await b.add(c, MIRROR)
        await sent(a, MIRROR)
        with pytest.raises(InUse, match="source a is running"):
            await check(c)
        a.cut_off()
        await check(c)


async def commit(site, change):
    async with site.mount() as volume:
        await volume.fs.session.transact(change)


@pytest.mark.parametrize(("role", "advice"), [(SITE, "site remove"), (MIRROR, "mirror promote")])
async def test_a_repair_drops_a_file_at_other_clusters_only_if_it_is_forced(role, advice):
    async with linked(role) as (a, b):
        await write(a, kept=b"1", damaged=b"")
        await sent(a, role)
        await commit(a, lambda txn: txn.put(items.USAGE_KEY, items.encode_usage(7, 7)))
        report = await fsck(a.connect(), VOLUME, repair=True)
        assert (report.ok, len(report.repaired)) == (True, 1)

        await a.operate(control.set_paused, paused=True)
        async with a.mount("ro") as volume:
            ino = (await volume.stat("damaged")).ino
        await commit(a, lambda txn: txn.delete(items.inode_key(ino)))
        with pytest.raises(InUse, match=f"b would do the same.*{advice}.*use --force"):
            await fsck(a.connect(), VOLUME, repair=True)
        assert not (await fsck(a.connect(), VOLUME)).ok
        assert await b.files() == {"kept": b"1", "damaged": b""}

        assert (await fsck(a.connect(), VOLUME, repair=True, force=True)).ok
        await a.operate(control.set_paused, paused=False)
        await sent(a, role)
        assert await b.files() == {"kept": b"1"}
