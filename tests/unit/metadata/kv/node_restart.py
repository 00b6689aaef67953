"""Restarts a node of the simulated key-value store."""

import trio


async def restart(world, *nodes):
    for node in nodes:
        world.crash(node)
        await trio.sleep(1)
        await world.start(world.nursery, node, world.map)
