"""A change whose client has left never undoes what that client did next."""

import pytest

from dfs.s3.deadline import current_client
from dfs.system.network.http_connection import ClientGone
from tests.unit.client.support import new_leader
from tests.unit.s3.store.support import get, open_bucket, put, upload


class Client:
    has_left = False
    was_checked = False

    def is_waiting(self):
        self.was_checked = True
        return not self.has_left

    async def require_waiting(self):
        if self.has_left:
            raise ClientGone


@pytest.mark.parametrize("change", ["put", "delete", "complete"])
async def test_a_commit_that_stalls_after_its_check_undoes_no_later_write(change, monkeypatch):
    leader = new_leader()
    client = Client()
    async with open_bucket(leader, 1) as stalled, open_bucket(leader, 2) as other:
        await put(stalled, b"key", b"first")
        parts = await upload(stalled, b"key", b"old")
        committer = stalled.fs.session._committer
        send = committer._send

        async def send_late(request, *more):
            if client.was_checked and not client.has_left:
                client.has_left = True
                await put(other, b"key", b"new")
            return await send(request, *more)

        monkeypatch.setattr(committer, "_send", send_late)
        changes = {
            "put": lambda: put(stalled, b"key", b"old"),
            "delete": lambda: stalled.delete(b"key"),
            "complete": lambda: stalled.uploads.complete(*parts),
        }
        token = current_client.set(client)
        with pytest.raises(ClientGone):
            await changes[change]()
        current_client.reset(token)
        assert await get(other, b"key") == b"new"
