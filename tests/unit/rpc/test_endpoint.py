"""Requests that are sent while the real endpoint or one of its connections shuts down."""

import random

import pytest
import trio

from dfs.auth.authority import CertificateAuthority
from dfs.base.clock import SystemClock
from dfs.errors import Unreachable
from dfs.rpc.client import was_interrupted
from dfs.rpc.endpoint import RpcEndpoint
from tests.support.waiting import wait_until_async
from tests.unit.rpc.support import ID, make_credential, serving

NOWHERE = "tcp://127.0.0.1:1"


@pytest.mark.realtime
@pytest.mark.parametrize("connected", [False, True])
async def test_shutdown_is_safe_at_any_moment(connected):
    """Tasks that are cancelled with the endpoint may still cast, request and call without hanging."""
    endpoint = RpcEndpoint(
        cluster_id=b"c" * 16, name="n", clock=SystemClock(), random=random.Random(4)
    )
    answers, refused, steps = [], [], 50

    async def last_words():
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                for step in range(steps):
                    to = f"tcp://127.0.0.{2 + step}:1"  # a link that does not exist yet
                    endpoint.cast(to, "bye")
                    endpoint.request(to, "bye", timeout=1.0, on_reply=answers.append)
                    await trio.lowlevel.cancel_shielded_checkpoint()
                    with pytest.raises(Unreachable) as caught:
                        await endpoint.call(to, "bye", timeout=1.0)
                    refused.append(caught.value)

    async with trio.open_nursery() as nursery:
        await nursery.start(endpoint.run)
        if connected:
            with pytest.raises(Unreachable):
                await endpoint.call(NOWHERE, "ping", timeout=1.0)
        for _ in range(5):
            nursery.start_soon(last_words)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    await trio.testing.wait_all_tasks_blocked()
    assert len(refused) == 5 * steps
    assert len(answers) == 5 * steps
    assert all(type(answer) is Unreachable for answer in answers)


@pytest.mark.realtime
async def test_a_client_disconnect_is_not_logged(caplog):
    """Every command is a client, so such lines would hide the real problems in the log."""
    caplog.set_level("INFO")

    def make(name):
        return RpcEndpoint(
            cluster_id=b"c" * 16, name=name, clock=SystemClock(), random=random.Random(4)
        )

    async with trio.open_nursery() as nursery:
        server, client = make("server"), make("client")
        await nursery.start(server.run)

        async def serve(task_status=trio.TASK_STATUS_IGNORED):
            answer = {"ping": lambda *_: ((), b"")}
            await server.serve("tcp://127.0.0.1:0", answer, started=task_status.started)

        address = await nursery.start(serve)
        async with trio.open_nursery() as others:
            await others.start(client.run)
            await client.call(address, "ping", timeout=5)
            others.cancel_scope.cancel()
        with trio.fail_after(5):
            while not server.statistics()["closed"]:  # noqa: ASYNC110 - no event is set
                await trio.sleep(0.01)
        nursery.cancel_scope.cancel()
    assert not caplog.records


@pytest.mark.realtime
@pytest.mark.usefixtures("elsewhere")
async def test_a_request_after_a_goodbye_waits_for_the_next_connection(tmp_path):
    """A rotation of credentials ends connections. Only the requests under way may notice that."""
    credential = make_credential(CertificateAuthority.create(ID), tmp_path / "node")
    answers = []
    steps = 50
    async with serving(credential) as (server, address, client, _):
        endpoint = await client(credential)
        await endpoint.call(address, "ping", timeout=60)
        (listener,) = server._servers
        (connection,) = listener._certified
        connection.request_reconnect()
        for _ in range(steps):
            await trio.lowlevel.checkpoint()
            endpoint.request(address, "ping", timeout=60, on_reply=answers.append)
        await wait_until_async(lambda: len(answers) == steps, 60)
    errors = [answer for answer in answers if isinstance(answer, Exception)]
    assert len(errors) < steps
    assert all(map(was_interrupted, errors))
