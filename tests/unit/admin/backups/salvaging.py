"""Writes, damages and restores the backups of a `Site`."""

import pyrage
import trio

from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.inspection import select_chain
from dfs.admin.backups.rebuilding import load_catalog
from dfs.admin.backups.restoring import BackupDamaged, restore_chain
from dfs.client.backup import parts, sending
from dfs.client.fsck import fsck
from dfs.client.opening import open_volume
from dfs.testing.clusters.chunk_cluster import inline
from tests.unit.admin.backups.backup_site import NO_KEYS

LARGE = 70_000


def use_small_parts_and_no_threads(monkeypatch):
    monkeypatch.setattr(sending, "ITEMS", 9)
    monkeypatch.setattr(parts, "PART_SIZE", 150_000)
    monkeypatch.setattr(trio.to_thread, "run_sync", inline)


def opened(site, name, mode="rw", *, image=False):
    def chunks(*args, **options):
        return site.world.chunk_client(*args, **options | {"offload": inline, "machine": b""})

    return open_volume(site.world.connect("user"), name, mode=mode, chunks=chunks, image=image)


async def write(site, files):
    async with opened(site, "v") as volume:
        for path, data in files.items():
            await volume.write_bytes(path, data)


async def run(site, **options):
    (outcome,) = await site.runner.run(["p"], force=True, **options)
    return outcome


async def salvage(site, paths, store=None, keys=NO_KEYS):
    """Restore the newest backup. Return the files among `paths` that exist, and the losses."""
    store, losses = store or site.store, []
    chain = select_chain(await load_catalog(store, keys), None, 0)
    try:
        await restore_chain(site.volumes, "copy", store, chain, site.chunks, keys)
    except BackupDamaged as e:
        losses = e.losses
    found = {}
    async with opened(site, "copy", "ro") as volume:
        for path in paths:
            if await volume.exists(path):
                found[path] = await volume.read_bytes(path)
    assert (await fsck(site.volumes.cluster, "copy")).problems == []
    await site.volumes.delete("copy", force=True)
    return found, {loss.path: loss.kind for loss in losses}


async def empty_the_cluster(site):
    """Otherwise a restore would take the chunks that the backup has lost from the cluster."""
    for server in site.world.nodes("chunk"):
        await server.store.drop([chunk_id for chunk_id, _ in server.store.index.after(b"", 9999)])


def age_keys(tmp_path):
    key = pyrage.x25519.Identity.generate()
    (tmp_path / "key").write_text(str(key))
    return AgeIdentities([tmp_path / "key"]), (str(key.to_public()),)


def flip(objects, name, at):
    objects[name] = objects[name][:at] + bytes([objects[name][at] ^ 1]) + objects[name][at + 1 :]
