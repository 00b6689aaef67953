"""Damage that hits what a restore or retention relies on: catalogs, headers and tree nodes."""

from random import Random

import pytest
import trio

from dfs.admin.backups.catalog import read_catalog
from dfs.admin.backups.inspection import check_backups
from dfs.admin.backups.restoring import BackupDamaged
from dfs.client import encryption
from dfs.client.session.session import open_session
from dfs.client.snapshots import mark_now
from dfs.client.volumes.settings import VolumeSettings, read_settings
from dfs.errors import StoreFailed
from dfs.volume.trees.node import decode
from tests.support.clusters.decay import rot
from tests.unit.admin.backups.backup_site import NO_KEYS, make_site
from tests.unit.admin.backups.salvaging import (
    LARGE,
    age_keys,
    empty_the_cluster,
    flip,
    opened,
    run,
    salvage,
    use_small_parts_and_no_threads,
    write,
)
from tests.unit.client.backup.streams import registry

full = pytest.mark.full
FILES = {f"/{n}": Random(n).randbytes(LARGE) for n in range(3)}
IN_HEADER = 30  # a position in a part
small_parts_and_no_threads = pytest.fixture(autouse=True)(use_small_parts_and_no_threads)


@pytest.fixture
def keys(tmp_path):
    return age_keys(tmp_path)


def lose(site, *prefixes):
    for name in site.store.objects:
        if name.startswith(prefixes):
            site.store.objects[name] = b""


async def damage_as_of_0_4(site, backup, at):
    """That release wrote no spares."""
    for name in [name for name in site.store.objects if name.endswith(".spare")]:
        del site.store.objects[name]
    flip(site.store.objects, (await site.parts(backup))[0], at)


async def settings(site, name, wanted=None):
    async with open_session(site.volumes.cluster, (await site.volumes.find(name)).volume_id) as s:
        if wanted:
            await s.transact(lambda txn: wanted.write(txn, s.params))
        return await read_settings(s)


async def test_an_older_backup_does_not_pass_for_a_lost_newer_one():
    async with make_site() as site:
        for day in (b"monday", b"tuesday"):
            await write(site, {"/f": day})
            await run(site)
        lose(site, "catalog/", (await site.stored())[-1].folder)
        found, losses = await salvage(site, ["/f"])
        assert (found["/f"], losses["/f"]) == (b"monday", "outdated")


@full
async def test_a_backup_that_may_be_full_revives_no_file_silently():
    async with make_site() as site:
        await write(site, {"/deleted": b"secret"})
        await run(site)
        async with opened(site, "v") as volume:
            await volume.remove("/deleted")
        await run(site, full=True)
        await damage_as_of_0_4(site, 1, IN_HEADER)
        lose(site, "catalog/")
        assert (await salvage(site, []))[1]["/deleted"] == "outdated"


async def test_partial_backups_do_not_expire_one_from_a_rebuilt_catalog():
    async with make_site(keep=2, full_every=2) as site:
        await write(site, FILES)
        complete = await run(site)
        rot(site.world.machines, FILES["/1"])
        lose(site, "catalog/")
        for _ in range(3):
            assert (await run(site)).unreadable == ["/1"]
        assert (await site.stored())[0].name == complete.name


async def test_a_chain_with_unnoticed_decay_does_not_expire_the_last_intact_one():
    async with make_site(keep=2, full_every=2) as site:
        await write(site, FILES)
        for _ in range(3):
            await run(site)
        flip(site.store.objects, (await site.parts(2))[0], LARGE // 2)
        outcome = await run(site)
        assert "damaged" in outcome.error
        assert outcome.expired == []
        assert (await run(site)).result == "full"


async def test_an_unreadable_object_is_damage_but_an_outage_is_not():
    async with make_site() as site:
        await write(site, FILES)
        await run(site)
        await write(site, {"/small": b"x"})
        await run(site)
        chain = (await read_catalog(site.store)).chains
        (failing,) = await site.parts(1)

        async def before(operation, name):
            if operation == "get" and name.startswith(failing):
                raise StoreFailed(f"{name}: Input/output error")

        site.store.before = before
        assert (await salvage(site, FILES))[0] == FILES
        failing = ""
        with pytest.raises(StoreFailed):
            await check_backups(site.store, chain, NO_KEYS)


async def test_a_lost_header_does_not_bring_back_a_replaced_passphrase(monkeypatch, tmp_path):
    monkeypatch.setattr(encryption, "_COST", 8)
    async with make_site() as site:
        for phrase in (b"first", b"second"):
            newest = VolumeSettings(secret=encryption.wrap(bytes(32), phrase))
            await settings(site, "v", newest)
            await run(site)
        await damage_as_of_0_4(site, 1, IN_HEADER)
        await site.restore()
        assert await settings(site, "copy") == newest


@full
async def test_lost_settings_are_named():
    async with make_site() as site:
        await write(site, {f"/{n}": b"small" for n in range(30)})
        await run(site)
        await damage_as_of_0_4(site, 0, IN_HEADER)
        (name,) = await site.parts(0)
        site.store.objects[name] = bytes(1500) + site.store.objects[name][1500:]
        with pytest.raises(BackupDamaged) as caught:
            await site.restore()
        assert caught.value.losses[0].kind == "settings"


@full
@pytest.mark.parametrize("at", [2, IN_HEADER])
async def test_small_files_outlast_the_only_copy_of_the_salt(at):
    files = {f"/{n}": b"text %d" % n for n in range(20)}
    async with make_site() as site:
        await write(site, files)
        await run(site)
        await damage_as_of_0_4(site, 0, at)
        assert await salvage(site, files) == (files, {})


@full
@pytest.mark.parametrize("text", [b"\n--- ", b"X25519 "])
async def test_a_bad_byte_in_the_fixed_text_of_an_age_header_costs_nothing(keys, text):
    identities, recipients = keys
    async with make_site(recipients=recipients) as site:
        await write(site, FILES)
        await run(site)
        name = (await site.parts(0))[0]
        flip(site.store.objects, name, site.store.objects[name].index(text) + 2)
        await empty_the_cluster(site)
        assert await salvage(site, FILES, keys=identities) == (FILES, {})


@full
async def test_a_restore_has_the_newest_history_minimum_and_budget():
    async with make_site() as site:
        await site.back_up()
        await site.volumes.update_params("v", {"history_minimum": "9d", "history_budget": 5000})
        await site.back_up()
        await site.restore()
        params = (await site.volumes.find("copy")).params
        assert (params["history_minimum"], params["history_budget"]) == ("9d", 5000)


async def lose_a_leaf(site):
    root = (await mark_now(site.volumes, await site.volumes.find("v"))).root
    await trio.sleep(2)
    servers = site.world.nodes("metadata")
    node = decode(servers[0].blobs.get(root))
    while node.level:
        leaf = node.values[len(node.values) // 2]
        node = decode(servers[0].blobs.get(leaf))
    for server in servers:
        assert await server.blobs.discard([leaf], lambda: True)


async def test_a_lost_tree_node_costs_only_its_files():
    files = {f"/{n}": Random(n).randbytes(2500) for n in range(120)}
    async with make_site() as site:
        await write(site, files)
        await lose_a_leaf(site)
        async with registry(site.world, "fresh") as volumes:
            site.runner = site.runner_on(volumes)
            assert "lost tree node" in (await run(site)).error
            await site.runner.run()  # A retry cannot do better.
            assert len(await site.stored()) == 1
            await write(site, later := {"/0": b"later"})
            assert (await run(site)).result == "incremental"
            assert await site.problems() == ["", ""]
        found, losses = await salvage(site, files)
        assert found.items() <= (files | later).items()
        assert 80 < len(found) < len(files)
        assert files.keys() - found.keys() <= losses.keys()


async def test_a_lost_increment_does_not_reopen_a_private_directory():
    async with make_site() as site:
        async with opened(site, "v") as volume:
            await volume.mkdir("/hr")
            await volume.mkdir("/hr/pay")
        await run(site)
        async with opened(site, "v") as volume:
            await volume.chmod("/hr", 0o700)
        await run(site)
        await write(site, {"/hr/pay/secret": b"secret"})
        await run(site)
        lose(site, (await site.stored())[1].folder)
        with pytest.raises(BackupDamaged):
            await site.restore()
        async with opened(site, "copy", "ro") as volume:
            assert await volume.read_bytes("/hr/pay/secret") == b"secret"
            assert (await volume.stat("/hr")).mode & 0o777 == 0o700
