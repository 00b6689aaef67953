"""A change ends with its client, so that it cannot undo what that client has written since."""

import pytest
import trio

from dfs.client.keys.store import open_store
from dfs.kvgateway.errors import KvHttpError
from dfs.kvgateway.http import KvConnection
from dfs.system.network.http_connection import ClientGone
from tests.unit.kvgateway.support import Reply, running


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
@pytest.mark.parametrize("kind", ["lww", "strict"])
@pytest.mark.parametrize("leaves", [True, False], ids=["gone", "waiting"])
async def test_a_change_that_a_partition_has_delayed_needs_its_client(
    method, kind, leaves, monkeypatch
):
    async def refuse(_connection):
        raise ClientGone

    key = f"{kind}/k"
    async with running(kind) as site, open_store(site.world.connect("other")) as other:
        await site.key("PUT", key, b"first")
        site.world.network.isolate("gateway")
        stream = site.send(method, f"/v1/keys/{key}", b"late" if method == "PUT" else b"")
        await trio.sleep(0.5)
        if leaves:
            monkeypatch.setattr(KvConnection, "require_waiting", refuse)
        await other.put(key.encode(), b"newer")
        await trio.sleep(0.5)
        site.world.network.heal()
        if not leaves:
            assert (await Reply.read(stream)).status == 204
        await trio.sleep(20)
        expected = (b"newer",) if leaves else (b"late",) if method == "PUT" else ()
        assert (await other.get(key.encode())).values == expected


async def test_a_change_that_has_begun_is_not_reported_as_refused(monkeypatch):
    async def refuse(_connection):
        raise KvHttpError("request_timeout", "too late")

    async with running("lww") as site:
        await site.key("PUT", "lww/k", b"first")
        site.world.network.isolate("gateway")
        stream = site.send("PUT", "/v1/keys/lww/k", b"late")
        await trio.sleep(0.5)
        monkeypatch.setattr(KvConnection, "require_waiting", refuse)
        assert (await Reply.read(stream)).status == 504
