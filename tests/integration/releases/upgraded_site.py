"""A cluster whose release can be exchanged, and the ways to observe format 6 in it."""

import contextlib
import subprocess
import sys

from dfs.base.ids import is_paged
from dfs.client.registry import open_volume_by_name
from dfs.client.session.session import open_session
from dfs.rpc import calls
from dfs.wire.methods import chunk_rpc
from tests.support.clusters.geoclusters import LoopbackSite
from tests.support.clusters.mixedversions import Versions

WAIT = 120  # seconds


class UpgradedSite(Versions, LoopbackSite):
    """A site whose release can be exchanged."""

    @contextlib.contextmanager
    def using(self, tree):
        """Run commands and new mounts with another release for a while."""
        current, self.tree = self.tree, tree
        try:
            yield
        finally:
            self.tree = current

    def python(self, program):
        """Run a program with the release's library and the cluster file, and return its output."""
        command = [sys.executable, "-c", program, self.dir / "cluster.json"]
        env = self.env | {"PYTHONPATH": str(self.tree)}
        return subprocess.check_output(command, cwd=self.tree, env=env, text=True).strip()


def allows_format_6(cluster, volume):
    """What a writer of this release learns that opens the volume now."""

    async def ask(connected):
        info = await open_volume_by_name(connected, volume)
        async with open_session(connected, info.volume_id) as session:
            await session.refresh()
            return session.allows_format_6

    return cluster.ask(ask)


def write_as_database(cluster, volume, name, data):
    with cluster.mounted(volume, "--exclusive") as where:
        (where / name).write_bytes(data)


def paged_chunks(cluster):
    """The paged chunks and fragments of all chunkservers, as (node, ID)."""

    async def ask(connected):
        found = set()
        for node in connected.get_map().nodes:
            request = chunk_rpc.ChunkListRequest(after_id=b"", limit=1000)
            reply, _ = await calls.call(
                connected.rpc, node.chunk_addr, chunk_rpc.LIST, request, timeout=WAIT
            )
            found |= {(node.name, chunk_id) for chunk_id, *_ in reply.chunks if is_paged(chunk_id)}
        return found

    return cluster.ask(ask)
