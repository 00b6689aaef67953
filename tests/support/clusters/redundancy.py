"""Finds out how the data of a file is stored."""

import trio

from dfs.base.ids import redundancy_of, scheme_of
from dfs.client.data.contents import chunks_of
from dfs.client.opening import open_volume
from dfs.client.paths import resolve


async def classes_of(fs, path):
    """The schemes (as text) and replication factors of a file's chunks; 0 is the default factor."""
    attr = await resolve(fs, path.encode())
    ids = await fs.session.read(lambda txn: chunks_of(txn, attr.ino))
    return {str(scheme_of(i)) if scheme_of(i) else redundancy_of(i) for i in ids}


def stored_as(cluster_file, volume, path):
    """`classes_of` for a real cluster."""

    async def main():
        async with open_volume(cluster_file, volume, mode="ro") as opened:
            return await classes_of(opened.fs, path)

    return trio.run(main)
