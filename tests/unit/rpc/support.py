"""Servers and clients with credentials."""

import random
from contextlib import asynccontextmanager

import pytest
import trio

from dfs.auth.credentials import NODE, Credential, PeerIdentity
from dfs.base.clock import SystemClock
from dfs.errors import Forbidden, Unreachable
from dfs.rpc.endpoint import RpcEndpoint
from dfs.testing.contracts.rpc import EndpointPair

ID = b"c" * 16


def make_credential(authority, path, kind=NODE, name=None):
    """A credential file at `path`, read."""
    path.write_bytes(authority.credential(PeerIdentity(kind, name or path.name).uri()))
    return Credential(path)


@asynccontextmanager
async def serving(credential, handlers=(), **kw):
    """A server and a function that makes clients; yields (server, address, client, asked)."""
    asked = []

    def make(name, credential, **kw):
        return RpcEndpoint(
            cluster_id=ID, name=name, clock=SystemClock(), random=random.Random(1),
            credential=credential, **kw,
        )  # fmt: skip

    def answer(context, args, _data):
        asked.append(args)
        return (context.peer.split("@")[0],), b""

    handlers = handlers or dict.fromkeys(("ping", "map.propose", "gc.round"), answer)
    async with trio.open_nursery() as nursery:

        async def client(credential):
            endpoint = make("client", credential)
            await nursery.start(endpoint.run)
            return endpoint

        async def serve(task_status=trio.TASK_STATUS_IGNORED):
            await server.serve("tcp://127.0.0.1:0", handlers, started=task_status.started)

        server = make("server", credential, **kw)
        await nursery.start(server.run)
        yield server, await nursery.start(serve), client, asked
        nursery.cancel_scope.cancel()


async def refusal(endpoint, address, method="ping", args=()):
    with pytest.raises((Forbidden, Unreachable)) as caught:
        await endpoint.call(address, method, args, timeout=5)
    return str(caught.value)


@asynccontextmanager
async def real_world(address, nowhere, credentials=None):
    def make(name):
        return RpcEndpoint(
            cluster_id=b"c" * 16, name=name, clock=SystemClock(), random=random.Random(4),
            credential=credentials and credentials[name],
        )  # fmt: skip

    async with trio.open_nursery() as nursery:
        client, server = make("client"), make("server")
        await nursery.start(client.run)
        await nursery.start(server.run)
        yield EndpointPair(client, server, address, nowhere)
        nursery.cancel_scope.cancel()
