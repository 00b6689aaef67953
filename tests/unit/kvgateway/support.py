"""A key-value gateway on a simulated cluster, and a client that speaks HTTP to it in memory."""

import base64
import contextlib
import json
from random import Random
from types import SimpleNamespace
from typing import NamedTuple

import trio
from trio.testing import lockstep_stream_pair

from dfs.admin.access.access_keys import AccessKeyStore
from dfs.auth.grants import Grants
from dfs.base.ids import CLUSTER_SPACE
from dfs.client.keys.store import open_store
from dfs.client.kv import KV
from dfs.kvgateway.gateway import KvGateway
from dfs.kvgateway.http import KvConnectionTable
from dfs.testing.clusters.whole_cluster import make_whole_cluster


class Reply(NamedTuple):
    status: int
    headers: dict[str, str]
    body: bytes

    @classmethod
    async def read(cls, stream):
        head, _, body = b"".join([data async for data in stream]).partition(b"\r\n\r\n")
        first, *lines = head.decode().split("\r\n")
        return cls(int(first.split()[1]), dict(line.split(": ", 1) for line in lines), body)

    @property
    def json(self):
        assert self.headers["Content-Type"] == "application/json"
        return json.loads(self.body)

    @property
    def error(self):
        return self.status, self.json["code"]


class Site:
    """Requests come from a user with operator access, unless they name another key."""

    def __init__(self, world, store, nursery, audit):
        self.world, self.store, self._nursery = world, store, nursery
        self.connections = KvConnectionTable(None, max_requests=8)
        self.gateway = KvGateway(store, self.connections, audit)
        self.audited = audit.lines
        self.admin = None

    async def set_grants(self, name, credential=b"first", **fields):
        users = KV(self.store.cluster, space=CLUSTER_SPACE)
        await users.put(b"user/" + name.encode(), Grants(credential, **fields).encode())

    async def add_user(self, name, **fields):
        await self.set_grants(name, **fields)
        key = await AccessKeyStore(self.store.cluster).add(name)
        return key.id, key.secret

    def send(self, method, target, body=b"", headers=(), key=None):
        """Begin a request, and return its stream. A header in `headers` replaces the default."""
        credentials = base64.b64encode(":".join(key or self.admin).encode()).decode()
        fields = {"Host": "kv", "Connection": "close", "Authorization": f"Basic {credentials}"}
        fields |= {"Content-Length": len(body), **dict(headers)}
        lines = [f"{name}: {value}" for name, value in fields.items() if value is not None]
        head = "\r\n".join([f"{method} {target} HTTP/1.1", *lines, "", ""])
        client, server = lockstep_stream_pair()
        socket = SimpleNamespace(getpeername=lambda: ("peer", 1))

        async def serve():
            async with server:
                calls = {"send_all": server.send_all, "receive_some": server.receive_some}
                stream = SimpleNamespace(socket=socket, **calls)
                await self.connections.serve(self.gateway.handle, stream)

        async def upload():
            with contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                await client.send_all(head.encode("latin-1") + body)

        self._nursery.start_soon(serve)
        self._nursery.start_soon(upload)
        return client

    async def call(self, *args, **options):
        return await Reply.read(self.send(*args, **options))

    async def key(self, method, name, *args, **options):
        return await self.call(method, f"/v1/keys/{name}", *args, **options)

    async def scan(self, query, key=None):
        """The entries of all pages, by key."""
        found, cursor = {}, ""
        while cursor is not None:
            page = (await self.call("GET", f"/v1/keys?{query}&cursor={cursor}", key=key)).json
            found |= {str(entry["key"]): entry for entry in page["entries"]}
            cursor = page["cursor"]
        return found


@contextlib.asynccontextmanager
async def running(*types, **cluster):
    """A `Site` with a keyspace `TYPE/` for each of these types."""
    lines = []
    audit = SimpleNamespace(lines=lines, write=lambda who, _, what: lines.append((who, what)))
    async with (
        make_whole_cluster(Random(1), **cluster) as world,
        open_store(world.connect("gateway"), timeout=5) as store,
        trio.open_nursery() as nursery,
    ):
        for kind in types:
            await store.create_keyspace(f"{kind}/".encode(), kind)
        site = Site(world, store, nursery, audit)
        nursery.start_soon(site.gateway.refresh_keys)
        site.admin = await site.add_user("root", admin=True)
        yield site
        nursery.cancel_scope.cancel()
