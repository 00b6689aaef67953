"""Damage costs only the damaged files: in the volume, in the target and in the catalog.

The `site` is a simulated cluster with the volume "v" and the backup policy "p". The *target*
(`site.store`) holds the backups, and its *catalog* lists them. A backup consists of *parts*
(`.dfs`). Each part has a *spare* (`.spare`), which repeats its metadata but not its file data.

`salvage` restores the newest backup into the volume "copy". It returns the contents of the restored
files and the kind of each loss, both by path. A restore takes missing chunks from the cluster,
unless `empty_the_cluster` has removed them.
"""

import errno
import os
from collections import Counter
from random import Random

import pyrage
import pytest
import trio

from dfs.admin.backups import spares
from dfs.admin.backups.catalog import read_catalog
from dfs.admin.backups.restoring import BackupDamaged
from dfs.admin.backups.salvage.decrypting import BLOCK, decrypt_damaged
from dfs.base.ids import ROOT_INO
from dfs.client.backup.format import StreamHead, StreamWriter
from dfs.client.backup.scanning import frames_in
from dfs.client.backup.stores import DirectoryStore
from dfs.cluster.formats import NEWEST, ORDERED
from dfs.errors import Corrupt, FsError
from dfs.testing.simulator.object_store import MemoryStore
from dfs.volume import items
from tests.support.clusters.decay import DAY, WrongClock, rot, set_all_clocks
from tests.support.plugins.tiers import tiered
from tests.unit.admin.backups.backup_site import make_site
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
small_parts_and_no_threads = pytest.fixture(autouse=True)(use_small_parts_and_no_threads)


@pytest.fixture
def keys(tmp_path):
    return age_keys(tmp_path)


async def make_chain(site, random):
    """A full backup and two increments. Return the last files, and all versions of each path."""
    files, versions = {}, {}
    async with opened(site, "v") as volume:
        for directory in ("/a", "/a/b", "/c"):
            await volume.mkdir(directory)
    for step in range(3):
        async with opened(site, "v") as volume:
            for path in random.sample(sorted(files), 2) if files else ():
                await volume.remove(path)
                del files[path]
            new = [f"{random.choice(('', '/a', '/a/b', '/c'))}/f{step}{n}" for n in range(6)]
            for path in (*new, *random.sample(sorted(files), min(2, len(files)))):
                files[path] = random.randbytes(random.choice((40, 900, LARGE)))
                versions.setdefault(path, []).append(files[path])
                await volume.write_bytes(path, files[path])
        assert (await run(site)).error == ""
    return files, versions


def damaged(objects, random, names):
    """Flip, truncate, cut or delete up to three of these objects."""
    found = dict(objects)
    for name in random.sample(names, random.randint(1, 3)):
        data, at = found[name], random.randrange(len(found[name]))
        if random.random() < 0.4:  # Otherwise nearly all damage would hit file data.
            at = random.choice(
                (at % min(400, len(data)), len(data) - 1 - at % min(1500, len(data)))
            )
        match random.choice(("flip", "flip", "truncate", "cut", "delete")):
            case "flip":
                found[name] = data[:at] + bytes([data[at] ^ 1 << at % 8]) + data[at + 1 :]
            case "truncate":
                found[name] = data[:at]
            case "cut":
                found[name] = data[:at] + data[at + random.randint(1, 5000) :]
            case "delete":
                del found[name]
    return found


def has_own_bytes(objects, data, intact):
    """Whether a part has the data intact, together with the header bytes before them."""
    for name in (name for name in intact if name.endswith(".dfs")):
        if (at := intact[name].find(data)) >= 0:
            before = 200 if len(data) == LARGE else 20
            return intact[name][at - before : at + len(data)] in objects.get(name, b"")
    raise AssertionError("no part has this data")


def is_named(path, losses):
    """A file whose own name is lost can be named only by a directory above it."""
    return any(path == lost or path.startswith(lost.rstrip("/") + "/") for lost in losses)


@pytest.mark.sweep(tiered(range(4), default=0))
async def test_random_damage_of_a_chain_costs_only_the_damaged_files(seed):
    random, seen = Random(seed), Counter()
    async with make_site() as site:
        files, versions = await make_chain(site, random)
        intact, newest = dict(site.store.objects), (await site.stored())[-1].folder
        for attempt in range(12):
            of_0_4 = attempt % 3 == 2  # Release 0.4 wrote no spares.
            stored = {k: v for k, v in intact.items() if not (of_0_4 and k.endswith(".spare"))}
            objects = damaged(stored, random, sorted(name for name in stored if stored[name]))
            has_catalog = any(objects.get(k) == stored[k] for k in stored if k.endswith(".json"))
            if not has_catalog and not any(name.startswith(newest) for name in objects):
                continue  # Nothing says that this backup has existed.
            await empty_the_cluster(site)
            found, losses = await salvage(site, versions, MemoryStore(objects))
            changed = [name for name in stored if stored[name] != objects.get(name)]
            has_names = all(
                intact[name] == objects.get(name) or intact[spare] == objects.get(spare)
                for name in intact
                if name.endswith(".dfs") and (spare := name[:-4] + ".spare")
            )
            for path in versions:
                if found.get(path) == files.get(path):
                    continue
                seen["lost"] += 1
                if has_names:
                    assert path not in found, f"{path} is wrong"
                    assert path in losses, f"{path} is missing, but not named"
                    assert not has_own_bytes(objects, files[path], intact), f"{path} was intact"
                else:
                    assert is_named(path, losses), f"{path} is not named: {changed}"
                    assert path not in found or found[path] in versions[path], (
                        f"{path} is a mixture"
                    )
            assert not has_names or losses.keys() == files.keys() - found.keys()
    assert seen["lost"]


async def test_one_bad_byte_in_an_encrypted_backup_costs_one_file(keys):
    identities, recipients = keys
    files = {f"/{n}": Random(n).randbytes(LARGE) for n in range(4)}
    async with make_site(recipients=recipients) as site:
        await write(site, files)
        await run(site)
        flip(site.store.objects, (await site.parts(0))[0], LARGE // 2)
        assert await salvage(site, files, keys=identities) == (files, {})  # The cluster has it.
        await empty_the_cluster(site)
        found, losses = await salvage(site, files, keys=identities)
        assert [*losses.values()] == ["missing"]
        assert found == {path: data for path, data in files.items() if path not in losses}


@pytest.mark.parametrize("size", [700, BLOCK, BLOCK + 3, 2 * BLOCK + 5000])
def test_a_damaged_age_file_is_decrypted_around_its_damage(size):
    key, other = (pyrage.x25519.Identity.generate() for _ in range(2))
    plain = Random(size).randbytes(size)
    stored = {"": pyrage.encrypt(plain, [other.to_public(), key.to_public()])}
    whole = stored[""]
    # Damage byte 5 of the plaintext. Each encrypted block is followed by a tag of 16 bytes.
    flip(stored, "", len(whole) - 16 * -(-size // BLOCK) - size + 5)
    found, *_ = decrypt_damaged(stored[""], [str(key)])
    assert (found[:5], found[6:]) == (plain[:5], plain[6:])
    assert any(x.startswith(plain[: size - 600]) for x in decrypt_damaged(whole[:-600], [str(key)]))
    assert decrypt_damaged(whole, [str(pyrage.x25519.Identity.generate())]) == []


def test_a_stream_inside_a_damaged_chunk_is_not_taken_for_the_backup():
    def part(value, chunk):
        writer = StreamWriter()
        frames = writer.head(StreamHead(bytes(16), b"")), writer.chunk(bytes(32), chunk)
        frames += writer.items([(items.symlink_key(9), value)]), writer.end(last=True)
        return b"".join(buffer for frame in frames for buffer in frame)

    outer = bytearray(part(b"real", part(b"forged", b"")))
    outer[outer.index(bytes(32), 100) - 4] ^= 0x80  # the length of the chunk's frame
    bodies = b"".join(frame.body for frame in frames_in(bytes(outer)) if frame)
    assert b"real" in bodies
    assert b"forged" not in bodies


@full
async def test_what_is_left_of_a_large_file_is_private_in_lost_found():
    data = Random(1).randbytes(2 * LARGE)
    async with make_site() as site:
        async with site.world.filesystem(site.world.connect("writer"), "v") as fs:
            attr, handle = await fs.create(ROOT_INO, b"big", 0o644)
            for at in (0, LARGE):
                await fs.write(handle, at, data[at : at + LARGE])
                await fs.fsync(handle)
            await fs.release(handle)
        await run(site)
        (name,) = await site.parts(0)
        flip(site.store.objects, name, site.store.objects[name].index(data[:32]))
        await empty_the_cluster(site)
        with pytest.raises(BackupDamaged) as caught:
            await site.restore()
        rest = f"/lost+found/#{attr.ino:x}"
        assert [(x.path, rest in x.what) for x in caught.value.losses] == [("/big", True)]
        async with opened(site, "copy") as volume:
            assert await volume.read_bytes(rest) == bytes(LARGE) + data[LARGE:]
            assert (await volume.stat(rest)).mode & 0o777 == 0o600
            assert not await volume.exists("/big")


async def test_a_backup_saves_all_readable_files_and_never_expires_the_last_complete_one():
    files = {f"/{n}": Random(n).randbytes(LARGE) for n in range(3)}
    files["/twin"] = files["/1"] = files["/1"][:60_000]  # One block, so that nothing is left of it.
    async with make_site(keep=1, full_every=2) as site:
        await write(site, files)
        complete = await run(site)
        assert rot(site.world.machines, files["/1"]) == 3
        await write(site, new := {"/today": b"work"})
        runs = [await run(site, full=True), *[await run(site) for _ in range(2)]]
        assert [x.result for x in runs] == ["full", "incremental", "full"]
        assert all(x.unreadable == ["/1", "/twin"] and "/1, /twin" in x.error for x in runs)
        assert [backup.name for backup in await site.stored()] == [complete.name, runs[2].name]
        found, losses = await salvage(site, files | new)
        assert losses == {"/1": "missing", "/twin": "missing"}
        assert found == {path: data for path, data in (files | new).items() if path not in losses}

        (retry,) = await site.runner.run()  # The timer must not fill the target with copies.
        assert (retry.name, retry.bytes_stored, retry.error) == (runs[2].name, 0, runs[2].error)
        await write(site, {"/elsewhere": files["/1"]})  # Good bytes repair the chunk.
        (healed,) = await site.runner.run()
        assert (healed.result, healed.error, len(healed.expired)) == ("full", "", 2)
        assert await salvage(site, files) == (files, {})


@full
@pytest.mark.parametrize("encrypted", [False, True])
@pytest.mark.parametrize("how", ["damaged", "deleted"])
async def test_a_lost_catalog_costs_no_backup_and_is_replaced(keys, encrypted, how, simulate):
    is_upgraded = how == "deleted"
    simulate(format=NEWEST if is_upgraded else ORDERED)
    identities, recipients = keys
    async with make_site(keep=2, full_every=2, recipients=recipients * encrypted) as site:
        for number in range(3):
            await write(site, files := {"/file": b"version %d" % number})
            await run(site)
        objects, old = site.store.objects, [backup.id for backup in await site.stored()]
        for name in [name for name in objects if name.startswith("catalog/")]:
            objects[name] = objects[name].replace(b'"v"', b'"w"')
            if how == "deleted":
                del objects[name]
        assert await salvage(site, files, keys=identities) == (files, {})
        healed = await run(site)
        assert (healed.result, healed.error, healed.expired) == ("full", "", [])
        assert "is rebuilt" in healed.warnings[0]
        *kept, _ = (await read_catalog(site.store)).backups
        assert [backup.id for backup in kept] == old
        assert all(backup.paged == is_upgraded for backup in kept)
        await site.restore("old", kept[1].name, identities)
        async with opened(site, "old") as volume:
            assert await volume.read_bytes("/file") == b"version 1"
        assert len((await run(site)).expired) == 3


async def test_a_policy_finds_decay_on_schedule_and_replaces_the_backup():
    async with make_site(keep=2, check_every=60) as site:
        first = await site.back_up()
        flip(site.store.objects, (await site.parts(0))[0], 50)
        assert await site.runner.run() == []
        await trio.sleep(60)
        check, replacement = await site.runner.run()
        assert (check.result, replacement.result, replacement.error) == ("check", "full", "")
        status = (await site.statuses())["p"]
        assert (first.name in status.record.damage, status.error) == (True, "")
        assert await site.runner.run() == []
        assert (await site.back_up()).expired == [first.name]
        assert (await site.statuses())["p"].record.damage == ""


@full
async def test_a_check_finds_a_damaged_spare():
    async with make_site() as site:
        await site.back_up()
        (name,) = (name for name in site.store.objects if name.endswith(".spare"))
        assert site.store.objects[name].startswith(spares.MAGIC)
        flip(site.store.objects, name, 60)
        assert "spare" in (await site.problems())[0]


async def test_runners_with_wrong_clocks_make_no_backup_that_is_not_due():
    async with make_site(keep=1, full_every=1) as site:
        first = await site.back_up()
        for ahead in (-2 * DAY, 2 * DAY):
            async with registry(site.world, "second") as volumes:
                volumes.cluster.clock = WrongClock(ahead)
                assert await site.runner_on(volumes).run() == []
                await site.change()
                (forced,) = await site.runner_on(volumes).run(force=True)
            assert first.time < forced.time <= site.world.clock.time_ns()
            assert await site.runner.run() == []


@full
async def test_the_dates_of_backups_ascend_although_all_clocks_were_ahead():
    async with make_site() as site:
        await site.back_up()
        set_all_clocks(site.world, DAY)
        await site.back_up()
        set_all_clocks(site.world, 0)
        await site.back_up()
        first, second, third = (backup.time for backup in await site.stored())
        assert first < second < third <= site.world.clock.time_ns()


@full
async def test_nothing_is_created_from_a_backup_that_is_all_gone():
    async with make_site() as site:
        await site.back_up()
        site.store.objects = {k: v for k, v in site.store.objects.items() if "catalog" in k}
        with pytest.raises(Corrupt, match="nothing is left"):
            await site.restore()
        assert await site.volume_names() == ["v"]


@pytest.mark.realtime
async def test_a_bad_sector_of_the_target_reads_as_zeros(tmp_path, monkeypatch):
    monkeypatch.undo()

    def fail(*_):
        raise OSError(errno.EIO, "Input/output error")

    pread, data = os.pread, Random(1).randbytes(10_000)
    (tmp_path / "part").write_bytes(data)
    monkeypatch.setattr(type(tmp_path), "read_bytes", fail)
    monkeypatch.setattr(os, "pread", lambda fd, n, at: fail() if at == 4096 else pread(fd, n, at))
    assert await DirectoryStore(tmp_path).get("part") == data[:4096] + bytes(4096) + data[8192:]


async def test_a_damaged_image_keeps_its_name_and_fails_only_where_data_is_lost():
    lost, intact = (Random(seed).randbytes(LARGE) for seed in range(2))
    async with make_site({"block": "raw", "quota_bytes": "16M"}) as site:
        async with opened(site, "v", image=True) as volume:
            await volume.write_bytes("/image", lost)
            ino = (await volume.fs.lookup(ROOT_INO, b"image")).ino
            await volume.fs.write(await volume.fs.open(ino, writable=True), 8 << 20, intact)
        await run(site)
        objects = site.store.objects
        (name,) = (name for name in objects if lost[:100] in objects[name])
        flip(objects, name, objects[name].index(lost[:100]))
        await empty_the_cluster(site)
        with pytest.raises(BackupDamaged) as damage:
            await site.restore()
        assert [(loss.path, loss.kind) for loss in damage.value.losses] == [
            ("/image", "unreadable")
        ]
        async with opened(site, "copy", "ro") as volume:
            image = await volume.fs.open((await volume.fs.lookup(ROOT_INO, b"image")).ino)
            assert await volume.fs.read(image, 8 << 20, LARGE) == intact
            with pytest.raises(FsError) as failure:
                await volume.fs.read(image, 0, LARGE)
            assert failure.value.errno == errno.EIO
