"""A restore from a damaged chain grants no access that it cannot prove to be current."""

from random import Random
from typing import NamedTuple

import pytest

from dfs.admin.backups.restoring import BackupDamaged
from dfs.client.posix import acl
from dfs.volume.items import DIR
from tests.support.plugins.tiers import tiered
from tests.unit.admin.backups.backup_site import make_site
from tests.unit.admin.backups.salvaging import (
    LARGE,
    empty_the_cluster,
    flip,
    opened,
    run,
    use_small_parts_and_no_threads,
    write,
)

small_parts_and_no_threads = pytest.fixture(autouse=True)(use_small_parts_and_no_threads)


class Access(NamedTuple):
    ino: int
    is_directory: bool
    owner: tuple[int, int]
    mode: int
    acls: dict[str, bytes]

    @property
    def is_private(self):
        return self.owner == (0, 0) and not self.mode & ~0o700 and not self.acls


def acl_for(uid):
    owner, group, other = acl.from_mode(0o700)
    return acl.encode([owner, (acl.USER, 7, uid), group, (acl.MASK, 7, 0), other])


async def access_in(volume, path="/"):
    attr = await volume.stat(path)
    acls = {name: await volume.getxattr(path, name) for name in await volume.listxattr(path)}
    is_directory = attr.kind == DIR
    found = {path: Access(attr.ino, is_directory, (attr.uid, attr.gid), attr.mode & 0o7777, acls)}
    for name in await volume.list(path) if is_directory else ():
        found |= await access_in(volume, f"{path.rstrip('/')}/{name}")
    return found


async def restored(site):
    """Return the access to each path of a restored volume, and the losses."""
    losses = {}
    try:
        await site.restore()
    except BackupDamaged as e:
        losses = {loss.path: loss for loss in e.losses}
    async with opened(site, "copy", "ro") as volume:
        found = await access_in(volume)
    await site.volumes.delete("copy", force=True)
    return found, losses


async def test_a_lost_increment_leaves_moved_and_reassigned_files_private_to_root():
    async with make_site() as site:
        async with opened(site, "v") as volume:
            for path in ("/pub", "/pub/project", "/hr", "/ex user", "/team"):
                await volume.mkdir(path)
            await volume.write_bytes("/pub/plan", b"draft")
            await volume.chmod("/hr", 0o700)
            await volume.chown("/ex user", 1001, 100)
            await volume.chmod("/ex user", 0o750)
            await volume.setxattr("/team", acl.DEFAULT, acl_for(1001))
        await run(site)
        async with opened(site, "v") as volume:
            for name in ("plan", "project"):
                await volume.rename(f"/pub/{name}", f"/hr/{name}")
            await volume.chown("/ex user", 1002)
            await volume.setxattr("/team", acl.DEFAULT, acl_for(1002))
        await run(site)
        await write(site, dict.fromkeys(("/hr/plan", "/hr/project/pay", "/pub/menu"), b"new"))
        await run(site)
        lost = (await site.stored())[1].folder
        site.store.objects = {k: v for k, v in site.store.objects.items() if lost not in k}
        found, losses = await restored(site)
    for path in ("/pub/plan", "/pub/project", "/ex user", "/team"):
        assert found[path].is_private, path
        assert "private to root" in str(losses[path])
    assert losses["/pub/plan"].kind == "misplaced"
    assert str(losses["/ex user"]).endswith("chown 1001:100 './ex user' && chmod 750 './ex user'")
    assert losses["/team"].reopen.endswith("chmod 700 ./team")
    assert not found["/pub/menu"].is_private


async def change_at_random(volume, random, new_name):
    paths = await access_in(volume)
    path = random.choice(sorted(paths))
    directory = random.choice([other for other in sorted(paths) if paths[other].is_directory])
    new = f"{directory.rstrip('/')}/{new_name}"
    is_file = not paths[path].is_directory
    match random.choice(("mkdir", "create", "move", "move", "write", "chown", "chmod", "acl")):
        case "mkdir":
            await volume.mkdir(new)
        case "move" if is_file and random.random() < 0.3:
            await volume.link(new, path)
        case "move" if not new.startswith(path):
            await volume.rename(path, new)
        case "write" if is_file:
            await volume.write_bytes(path, new_name.encode())
        case "chown":
            await volume.chown(path, random.randrange(1000, 1009), random.randrange(9))
        case "chmod":
            await volume.chmod(path, random.choice((0o700, 0o750, 0o755, 0o777)))
        case "acl" if paths[path].acls and random.random() < 0.5:
            await volume.removexattr(path, random.choice(sorted(paths[path].acls)))
        case "acl":
            name = acl.ACCESS if is_file else random.choice((acl.ACCESS, acl.DEFAULT))
            await volume.setxattr(path, name, acl_for(random.randrange(1000, 1009)))
        case _:
            await volume.write_bytes(new, b"new")


@pytest.mark.sweep(tiered(range(4), default=1))
async def test_each_restored_path_has_its_true_permissions_or_is_private_to_root(seed):
    # `closed` counts the paths that a restore left private to root and reported as losses.
    random, closed = Random(seed), 0
    async with make_site() as site:
        for day in range(3):
            async with opened(site, "v") as volume:
                for step in range(20):
                    await change_at_random(volume, random, f"{day}-{step}")
                true = await access_in(volume)
            await run(site)
        # A spare is a second copy of a part's metadata, which would make up for the damage.
        intact = {k: v for k, v in site.store.objects.items() if not k.endswith(".spare")}
        for backup in (0, 1, 1, 1, 2, 2):
            site.store.objects = dict(intact)
            name = random.choice(await site.parts(backup))
            if random.random() < 0.3:
                del site.store.objects[name]
            else:
                flip(site.store.objects, name, random.randrange(len(intact[name])))
            found, losses = await restored(site)
            true_by_inode = {access.ino: access for access in true.values()}
            for path, access in found.items():
                if access.is_private:
                    closed += path in losses
                    continue
                assert access == true_by_inode.get(access.ino), path
                # A directory above it may have an old name, but its own name is the true one.
                above, _, own = path.rpartition("/")
                parents = (p for p in true if true[p].ino == found[above or "/"].ino)
                assert access in [true.get(f"{p.rstrip('/')}/{own}") for p in parents], path
    assert closed


async def test_damage_of_file_data_alone_changes_no_permissions():
    random = Random(1)
    async with make_site() as site:
        await write(site, {"/large": (data := random.randbytes(LARGE))})
        await run(site)
        async with opened(site, "v") as volume:
            await volume.mkdir("/team")
            await volume.setxattr("/team", acl.DEFAULT, acl_for(1001))
            await volume.write_bytes("/team/file", b"text")
            await volume.chown("/team", 1002, 100)
            true = await access_in(volume)
        await run(site)
        (name,) = await site.parts(0)
        flip(site.store.objects, name, site.store.objects[name].index(data[:32]))
        await empty_the_cluster(site)
        found, losses = await restored(site)
    del true["/large"]
    assert (found, [*losses]) == (true, ["/large"])
