"""A daemon's cache of the grants of connected users."""

import itertools
import random
from types import SimpleNamespace

import pytest
import trio

from dfs.auth.grants import Grants
from dfs.base.clock import SystemClock
from dfs.errors import DeadlineExceeded, Forbidden, Unreachable
from dfs.rpc.client import CONNECT_TIMEOUT
from dfs.rpc.grant_cache import HEAD_START, GrantCache

ALICE = Grants(b"\x01\x02", volumes={b"v" * 16: ("photos", True)})


@pytest.fixture
def knowing():
    """Make `GrantCache` of a cluster in which some nodes hang and the others know alice."""

    def make(nodes, hanging=(), down=(), seed=1):
        async def call(address, _method, _args, _data, *, timeout, priority, epoch):
            if address in hanging:
                await trio.sleep(timeout)
                raise DeadlineExceeded(f"{address} does not answer")
            await trio.lowlevel.checkpoint()
            if address in down:
                raise Unreachable(f"{address} is down")
            return ((ALICE.encode(),), b"", {}), b""

        known = SimpleNamespace(epoch=1, nodes=[SimpleNamespace(metadata_addr=n) for n in nodes])
        rpc = SimpleNamespace(call=call)
        return GrantCache(rpc, lambda: known, SystemClock(), random.Random(seed))

    return make


@pytest.mark.parametrize("seed", range(6))
async def test_a_hung_node_delays_no_connecting_user(knowing, seed):
    for hanging, down in itertools.permutations("abc", 2):
        users = knowing("abc", hanging, down, seed)
        before = trio.current_time()
        await users.find("alice")
        assert trio.current_time() - before <= HEAD_START
        assert users.granted("alice/0102") == ALICE


async def test_no_user_is_admitted_if_grants_cannot_be_looked_up(knowing):
    users = knowing("abc", "ab", "c")
    before = trio.current_time()
    with pytest.raises(Unreachable, match="the grants of user alice"):
        await users.find("alice")
    # the connecting client has not timed out yet
    assert trio.current_time() - before < CONNECT_TIMEOUT
    with pytest.raises(Forbidden):
        users.granted("alice/0102")
