"""What the tests of quotas and dead space share."""

from random import Random

from dfs.base.ids import ROOT_INO
from dfs.client.data.rewriting import cleaning
from dfs.client.registry import open_registry
from dfs.client.volumes.directory_sums import SumsReader
from dfs.client.volumes.usage import change_limits
from dfs.metadata.gc import dead_pages
from dfs.volume import dead_space
from dfs.volume.held import WHOLE_VOLUME
from tests.support.space_model import PAGE

ALLOWANCE = 16 * PAGE


def shrink_allowance(monkeypatch):
    for module in (dead_space, dead_pages):
        monkeypatch.setattr(module, "ALLOWANCE", ALLOWANCE)
    monkeypatch.setattr(cleaning, "FIRST_MARGIN", ALLOWANCE // 2)
    monkeypatch.setattr(cleaning, "MIN_MARGIN", ALLOWANCE // 6)


async def limit(cluster, size):
    async with open_registry(cluster.operator) as volumes:
        await change_limits(volumes, "v", size)


async def sums(cluster, volume=None):
    reader = SumsReader(cluster.operator, volume or cluster.volume)
    return await reader.read_first([WHOLE_VOLUME], wait=10)


async def leave_dead_pages(fs, rounds=12):
    """Overwrite a busy region and one other page with each sync. Returns the content."""
    random = Random(1)
    content = bytearray(random.randbytes(40 * PAGE))
    _, handle = await fs.create(ROOT_INO, b"table", 0o644)
    await fs.write(handle, 0, bytes(content))
    for n in range(rounds):
        for at, length in ((0, 25 * PAGE), ((27 + n) * PAGE, PAGE)):
            content[at : at + length] = data = random.randbytes(length)
            await fs.write(handle, at, data)
        await fs.fsync(handle)
    await fs.release(handle)
    return content
