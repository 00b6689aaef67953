"""Creates a simulated volume, and finds its leader."""

from dfs.client.registry import open_volume_by_name
from dfs.cluster.map import METADATA


async def make_volume(world, name):
    await world.create_volume(name)
    return (await open_volume_by_name(world.connect("operator"), name)).volume_id


def leader(world, volume):
    (replica,) = (n.homes.find(volume) for n in world.nodes(METADATA) if n.homes.leads(volume))
    return replica
