"""Steps that the tests of thin entries share."""

import contextlib
from collections import Counter

import trio

from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.testing.simulator.network import SimEndpoint
from dfs.testing.simulator.wrapping import wrapped
from tests.sim.lease_stories import subtrees


@contextlib.contextmanager
def replies(client="client"):
    """Counts the replies to the clients with this prefix by method, and their "bytes"."""
    counts = Counter()

    def post(real, self, source, stream, method, ok, meta, data):
        if source.name.startswith(client):
            counts.update({method: 1, "bytes": len(meta) + len(data)})
        real(self, source, stream, method, ok, meta, data)

    with wrapped([(SimEndpoint, "_post_reply", post)]):
        yield counts


async def checkpoint(world, fs):
    await force_checkpoint(world.connect(f"operator{trio.current_time()}"), fs.session.volume)


async def give_back(holder, root):
    holder.session._state.own_leases.release(subtrees(holder).own[root])
    await trio.sleep(0.5)
