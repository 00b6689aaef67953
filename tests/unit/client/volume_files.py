"""Reads and writes files in the volumes of a simulated cluster."""

from dfs.base.ids import ROOT_INO


async def write(fs, name, data):
    _, handle = await fs.create(ROOT_INO, name, 0o644)
    await fs.write(handle, 0, data)
    await fs.fsync(handle)
    return handle


async def read(fs, name):
    attr = await fs.lookup(ROOT_INO, name)
    handle = await fs.open(attr.ino)
    data = bytes(await fs.read(handle, 0, 1 << 20))
    await fs.release(handle)
    return data
