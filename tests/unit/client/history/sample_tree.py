"""Fills a volume with sample files, and describes and checks its tree."""

from dfs.client.fsck import fsck

BIG = bytes(range(256)) * 1000


async def fill(v):
    await v.mkdir("a/b/c", parents=True)
    await v.write_bytes("a/small", b"one")
    await v.write_bytes("a/b/big", BIG)
    await v.symlink("a/b/link", "../small")
    small, big = await v.stat("a/small"), await v.stat("a/b/big")
    await v.fs.link(big.ino, (await v.stat("a")).ino, b"second name")
    await v.fs.mknod((await v.stat("a/b/c")).ino, b"pipe", 0o010644)
    await v.fs.setattr(small.ino, mode=0o4750, uid=7, gid=8)
    await v.fs.setxattr(small.ino, b"user.colour", b"blue")
    await v.fs.setattr((await v.stat("a/b")).ino, mode=0o1700, mtime=5)
    async with v.open("a/sparse", "wb") as file:
        await file.seek(1 << 30)
        await file.write(b"end")


async def described(v, path):
    """All that can be seen of a tree, but for inode numbers and times of change."""
    found = {}
    async for place, attr in v.walk(path):
        content = None
        if attr.is_symlink:
            content = await v.readlink(place)
        elif attr.is_file and attr.size < 1 << 20:
            content = await v.read_bytes(place)
        xattrs = [
            (name, await v.fs.getxattr(attr.ino, name)) for name in await v.fs.listxattr(attr.ino)
        ]
        found[place.removeprefix(path)] = (
            *(attr.kind, attr.mode, attr.uid, attr.gid, attr.size, attr.nlink, attr.rdev),
            *(attr.atime, attr.mtime, attr.btime, content, xattrs),
        )
    return found


async def sound(p, v):
    """Whether the volume's links, names and usage are right, and all chunks are there."""
    await v.fs.session.commit_pending()
    report = await fsck(p.cluster, "v")
    return report.problems + report.lost
