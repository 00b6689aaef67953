"""A user whose access to an open volume is revoked gets an error at once, not a timeout."""

import errno

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.errors import Forbidden, FsError
from tests.unit.client.support import filesystem, new_leader

SOON = 3.0  # seconds


@pytest.mark.parametrize("mode", ["rw", "ro"])
@pytest.mark.parametrize("delegate", [False, True])
async def test_a_refused_client_fails_fast_and_continues_once_it_is_readmitted(mode, delegate):
    leader = new_leader()
    leader.delegates = delegate
    real, asked = leader.handle, []

    async def handle(method, args):
        asked.append(method)
        raise Forbidden("the credential of user alice is no longer valid")

    async with filesystem(leader) as first:
        await first.mkdir(ROOT_INO, b"d", 0o755)
    async with filesystem(leader, mode=mode, delegate=delegate, flush=False) as fs:
        await fs.getattr(ROOT_INO)
        leader.handle = handle
        await trio.sleep(SOON)
        for call in ((fs.getattr, ROOT_INO), (fs.lookup, ROOT_INO, b"d")):
            with trio.fail_after(SOON), pytest.raises(FsError, match="no longer valid") as caught:
                await call[0](*call[1:])
            assert caught.value.errno == errno.EACCES
        asked.clear()
        await trio.sleep(100)
        assert len(asked) < 100, "the server logs each refused attempt"
        leader.handle = real
        await trio.sleep(2 * SOON)
        await fs.getattr(ROOT_INO)
