"""A client of release 0.5 gets no answer about a paged chunk that would mislead it."""

from random import Random
from types import SimpleNamespace

import pytest

from dfs.base.ids import Scheme, as_paged, fragment_id, with_copies, with_scheme
from dfs.chunkserver import older_clients
from dfs.cluster.map import CHUNK
from dfs.errors import InvalidArgument
from dfs.testing.clusters.whole_cluster import make_whole_cluster

DIGEST = bytes(range(32))
PAGED = as_paged(DIGEST)
STRIPE = with_scheme(PAGED, Scheme(2, 1), 16)
FRAGMENT = fragment_id(STRIPE, 0)


def requests_for(chunk_id):
    return {
        "chunk.locate": ((chunk_id,),),
        "chunk.report": (chunk_id,),
        "chunk.touch": ((chunk_id,), 0),
        "chunk.reuse": ((chunk_id,), 0),
    }.items()


async def test_only_ids_whose_class_the_client_misreads_are_refused():
    async with make_whole_cluster(Random(1)) as world:
        address = world.map.address(CHUNK, 1)
        old, new = world.network.endpoint("old"), world.network.endpoint("new")
        old.release = "0.5.0"
        for method, args in (*requests_for(STRIPE), *requests_for(with_copies(PAGED, 2))):
            with pytest.raises(InvalidArgument, match="upgrade dfs on this client"):
                await old.call(address, method, args, timeout=5)
        for method, args in (*requests_for(PAGED), *requests_for(with_copies(DIGEST, 2))):
            await old.call(address, method, args, timeout=5)
        for method, args in requests_for(with_copies(PAGED, 2)):
            await new.call(address, method, args, timeout=5)


def test_a_failed_disk_still_shows_its_last_copies():
    with pytest.raises(InvalidArgument):
        older_clients.check_listing([FRAGMENT], SimpleNamespace(problems=list))
    failed = SimpleNamespace(problems=lambda: [("DISK_FAILED", "it is read-only")])
    older_clients.check_listing([FRAGMENT], failed)
    older_clients.check_search([FRAGMENT], has=lambda _: True)
