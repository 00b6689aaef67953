"""Authentication and authorization of remote peers."""

import datetime as dt
import random
import socket
import ssl
from types import SimpleNamespace

import pytest
import trio

from dfs.auth.authority import CertificateAuthority
from dfs.auth.credentials import (
    FILE,
    NODE,
    OPERATOR,
    STRANGER,
    USER,
    VARIABLE,
    Credential,
    GuestCredential,
    PeerIdentity,
)
from dfs.auth.grants import Grants
from dfs.client.connect import ClusterRef, connect, load_map
from dfs.cluster.map import ClusterMap, ClusterNode, ReplicationParams
from dfs.env import Priority
from dfs.errors import SENDER_REMOVED, ConfigError, DfsError, Forbidden, Unreachable
from dfs.rpc.grant_cache import UNKNOWN
from dfs.rpc.tls import TlsChannel
from dfs.wire.arguments import CallerRole
from dfs.wire.catalogue import SENDERS
from dfs.wire.connection import Connection, ConnectionRole, ConnectionState, encode_value
from dfs.wire.frame import CAST
from tests.unit.rpc.support import ID, make_credential, refusal, serving

pytestmark = [pytest.mark.realtime, pytest.mark.usefixtures("elsewhere")]


async def test_a_peer_may_send_only_the_requests_that_its_certificate_allows(credential):
    async with serving(credential(NODE, "a1")) as (_, address, client, asked):
        node, operator = [await client(credential(k, "x")) for k in (NODE, OPERATOR)]
        propose = (1, b"map", "note")
        for endpoint in (node, operator):
            assert await endpoint.call(address, "ping", timeout=5) == (("client",), b"")
            assert await endpoint.call(address, "map.propose", propose, timeout=5)
        assert await node.call(address, "gc.round", (1,), timeout=5)
        asked.clear()
        assert "gc.round is not permitted for client" in await refusal(
            operator, address, "gc.round", (1,)
        )
        operator.cast(address, "gc.round", (1,))
        assert await operator.call(address, "ping", timeout=5)
        assert asked == [()]


async def test_an_idle_client_returns_with_its_old_credential_until_its_file_is_new(credential):
    async def outdated_by(name):
        with trio.fail_after(60):
            while not server.disconnect_outdated(PeerIdentity(OPERATOR, name)):  # noqa: ASYNC110 - the server has no event
                await trio.sleep(0.01)

    async with serving(credential(NODE, "a1")) as (server, address, client, _):
        own = credential(OPERATOR, "01")
        await (await client(own)).call(address, "ping", timeout=5)
        await outdated_by("02")
        await outdated_by("02")
        credential(OPERATOR, "02").path.replace(own.path)
        with trio.fail_after(60):
            while not server.disconnect_outdated(PeerIdentity(OPERATOR, "01")):
                server.disconnect_outdated(PeerIdentity(OPERATOR, "02"))
                await trio.sleep(0.05)


async def test_a_refusal_names_the_caller_and_the_reason(credential):
    async def find(_name):
        await trio.lowlevel.checkpoint()

    users = SimpleNamespace(find=find, granted=lambda _: Grants(b""))
    async with serving(credential(NODE, "a1"), users=users) as (_, address, client, _):
        alice = await client(credential(USER, "alice/0102"))
        for method, args in (("map.propose", (1, b"map", "note")), ("gc.round", (1,))):
            error = await refusal(alice, address, method, args)
            assert error == f"{method} is not permitted for user alice: it requires operator access"


async def test_a_client_gets_an_explanation_while_its_grants_cannot_be_looked_up(credential):
    async def find(_name):
        await trio.lowlevel.checkpoint()
        raise Unreachable("no metadata node can tell", UNKNOWN)

    async with serving(credential(NODE, "a1"), users=SimpleNamespace(find=find)) as (_, at, *made):
        alice = await made[0](credential(USER, "alice/0102"))
        with pytest.raises(Unreachable, match="can tell") as caught:
            await load_map(alice, (at,))
        assert UNKNOWN in caught.value.details


@pytest.mark.parametrize(
    ("kind", "senders"),
    [
        (NODE, CallerRole.ANYBODY),
        (OPERATOR, CallerRole.OPERATOR | CallerRole.PROGRAM),
        (STRANGER, CallerRole.STRANGER),
        ("former", CallerRole.FORMER),
    ],
)
async def test_every_request_is_restricted_as_the_catalogue_declares(
    credential, monkeypatch, kind, senders
):
    """This includes casts, whose refusal is not reported to the sender."""
    monkeypatch.setattr("dfs.wire.catalogue.CHECKS", {})
    asked = []

    def handler(method):
        return lambda *_: asked.append(method) or ((), b"")

    handlers = {method: handler(method) for method in SENDERS}
    own = credential(kind if kind == OPERATOR else NODE, "b2")
    gone = {"welcome": lambda _peer: "he left"} if kind == "former" else {}
    async with serving(credential(NODE, "a1"), handlers, **gone) as (_, address, client, _):
        endpoint = await client(GuestCredential(own._authority) if kind == STRANGER else own)
        for method, allowed in SENDERS.items():
            endpoint.cast(address, method, priority=Priority.NORMAL)
            if allowed & senders:
                await endpoint.call(address, method, timeout=5)
            else:
                await refusal(endpoint, address, method)
            assert asked == ([method, method] if allowed & senders else [])
            asked.clear()


async def test_a_client_without_a_credential_learns_where_to_get_one(credential):
    async with serving(credential(NODE, "a1")) as (_, address, client, asked):
        assert f"copy {FILE}" in await refusal(await client(None), address)
        assert asked == []


async def test_a_credential_of_another_cluster_is_refused(credential, tmp_path):
    other = make_credential(CertificateAuthority.create(ID), tmp_path / "other")
    async with serving(credential(NODE, "a1")) as (_, address, client, asked):
        assert "different clusters" in await refusal(await client(other), address)
        assert asked == []


async def test_a_clock_earlier_than_the_certificates_does_not_matter(monkeypatch, tmp_path):
    future = tuple(dt.datetime(year, 1, 1, tzinfo=dt.UTC) for year in (9000, 9999))
    monkeypatch.setattr("dfs.auth.authority._ALWAYS", future)
    authority = CertificateAuthority.create(ID)
    ours, theirs = (make_credential(authority, tmp_path / name) for name in ("a1", "b2"))
    async with serving(theirs) as (_, address, client, _):
        assert await (await client(ours)).call(address, "ping", timeout=5) == (("client",), b"")


async def test_no_request_is_sent_to_a_server_that_is_not_a_node(credential):
    async with serving(credential(OPERATOR, "eve")) as (_, address, client, asked):
        error = await refusal(await client(credential(NODE, "a1")), address)
        assert "served by operator eve, which is not a node" in error
    async with serving(None) as (_, address, client, asked):
        error = await refusal(await client(credential(NODE, "a1")), address)
        assert "it does not use TLS" in error
        assert asked == []


@pytest.mark.full
@pytest.mark.parametrize("connected_before", [False, True])
async def test_a_client_does_not_accept_a_removed_node_as_a_server(credential, connected_before):
    kept, removed = (
        ClusterNode(n, bytes([n]) * 16, f"n{n}", "z", "", f"h{n}", f"tcp://n{n}:1", f"tcp://n{n}:2")
        for n in (1, 2)
    )
    first = ClusterMap.create(ID, [kept, removed], params=ReplicationParams(1, 1, 1, 1))
    seed = {"map.get": lambda *_: ((first.encode(),), b"")}
    async with (
        serving(credential(NODE, kept.node_id.hex()), seed) as (_, seed_address, _, _),
        serving(credential(NODE, removed.node_id.hex())) as (_, address, _, asked),
        connect(ClusterRef((seed_address,), ID, credential=credential(OPERATOR, ""))) as cluster,
    ):
        if connected_before:
            assert await cluster.rpc.call(address, "ping", timeout=5)
            asked.clear()
        cluster.get_map.offer(first.successor([kept]))
        await refusal(cluster.rpc, address)  # may be the end of the old connection
        assert "is revoked: node 0202" in await refusal(cluster.rpc, address)
        assert asked == []
        assert await cluster.rpc.call(seed_address, "map.get", timeout=5)


async def test_a_revoked_client_gets_an_explanation(credential):
    banned = []

    def welcome(peer):
        return f"{peer} was removed" if peer in banned else ""

    async with serving(credential(NODE, "a1"), welcome=welcome) as (server, address, client, _):
        b2 = credential(NODE, "b2")
        one, two = [await client(identity) for identity in (b2, credential(NODE, "c3"))]
        for endpoint in (one, two):
            assert await endpoint.call(address, "gc.round", (1,), timeout=5)
        banned.append(PeerIdentity(NODE, "b2"))
        server.review()
        again = await client(b2)
        for endpoint in (one, again):
            with pytest.raises(Forbidden, match="node b2 was removed") as refused:
                await endpoint.call(address, "gc.round", (1,), timeout=5)
            assert refused.value.details == (SENDER_REMOVED,)
            assert await endpoint.call(address, "ping", timeout=5)  # so that it learns the map
        assert await two.call(address, "gc.round", (1,), timeout=5)


def connected(family):
    if family == socket.AF_UNIX:
        return socket.socketpair()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return socket.create_connection(listener.getsockname()), listener.accept()[0]


async def test_a_client_reconnects_with_its_replaced_credential(authority, credential):
    void = []
    welcome = {"welcome": lambda peer: "it was replaced" if peer.name in void else ""}
    mine, propose = credential(OPERATOR, "old"), ("map.propose", (1, b"map", "note"))

    def get_another(name):
        mine.path.write_bytes(authority.credential(PeerIdentity(OPERATOR, name).uri()))

    async with serving(credential(NODE, "a1"), **welcome) as (server, address, client, _):
        endpoint = await client(mine)
        assert await endpoint.call(address, *propose, timeout=5)
        get_another("new")
        void.append("old")
        server.review()
        with pytest.raises(Unreachable):  # whereupon programs try again
            await endpoint.call(address, *propose, timeout=5)
        assert await endpoint.call(address, *propose, timeout=5)

        void.append("new")
        assert await endpoint.call(address, *propose, timeout=5)
        server.review()
        with pytest.raises(Unreachable):
            await endpoint.call(address, *propose, timeout=5)
        assert "it was replaced" in await refusal(endpoint, address, *propose)
        mine.path.write_bytes(b"damaged")
        assert "it was replaced" in await refusal(endpoint, address, *propose)
        get_another("newer")
        await refusal(endpoint, address, *propose)  # this makes the client reload its credential
        with pytest.raises(Unreachable):
            await endpoint.call(address, *propose, timeout=5)
        assert await endpoint.call(address, *propose, timeout=5)


@pytest.mark.parametrize("family", [socket.AF_UNIX, socket.AF_INET])
@pytest.mark.parametrize("buffer", [2048, 1 << 20])
async def test_large_transfers_pass_through_small_and_large_buffers(credential, buffer, family):
    here, there = connected(family)
    for sock in (here, there):
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, buffer)
    rnd = random.Random(buffer)
    sizes = [rnd.choice((0, 10, 5000, 16 << 10, (1 << 20) + 1)) for _ in range(12)]
    sizes.append(300 << 10)  # no later data would wake a reader that waits for too many bytes
    got = {}

    async def end(sock, role, mine):
        connection = Connection(role, ID, role.value)
        context = mine.client if role is ConnectionRole.CLIENT else mine.server
        channel = TlsChannel(sock, connection, context, server=role is ConnectionRole.SERVER)
        await channel.handshake()
        channel.flush()
        events = []
        while connection.state is ConnectionState.GREETING:
            events = await channel.receive()
        events = events[1:]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(channel.send_loop)
            if role is ConnectionRole.CLIENT:
                for i, size in enumerate(sizes):
                    connection.send(CAST, 0, encode_value(("ping", (i,))), bytes([i]) * size)
                    channel.wake()
                    if i % 3 == 0:
                        await trio.sleep(0.001)
                await done.wait()
            else:
                while len(got) < len(sizes):
                    for event in events:
                        got[event[5][1][0]] = bytes(event[6])
                    events = await channel.receive() if len(got) < len(sizes) else []
                done.set()
            nursery.cancel_scope.cancel()
        channel.close()

    done = trio.Event()
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(end, here, ConnectionRole.CLIENT, credential(NODE, "a1"))
            nursery.start_soon(end, there, ConnectionRole.SERVER, credential(NODE, "b2"))
    assert got == {i: bytes([i]) * size for i, size in enumerate(sizes)}


async def test_sending_just_after_the_peer_has_closed_raises_nothing(credential):
    """As on a plain socket: the receiving task reports the end of the connection."""
    channels = []
    async with trio.open_nursery() as nursery:
        for sock, role in zip(connected(socket.AF_UNIX), ConnectionRole, strict=True):
            sock.setblocking(False)
            mine, server = credential(NODE, role.value), role is ConnectionRole.SERVER
            context = mine.server if server else mine.client
            context.options &= ~ssl.OP_IGNORE_UNEXPECTED_EOF  # as in Pythons newer than Debian 12's
            channels.append(TlsChannel(sock, Connection(role, ID, "n"), context, server=server))
            nursery.start_soon(channels[-1].handshake)
    channel, peer = channels
    peer.sock.shutdown(socket.SHUT_WR)
    with pytest.raises((EOFError, DfsError)):
        await channel.receive()
    channel.send_now(0, b"a frame")
    channel.close()
    peer.close()


def test_names_survive_the_certificate():
    for name in ("a1b2", "Zoë: 50 % @home/x", ""):
        uri = PeerIdentity(OPERATOR, name).uri()
        assert uri.isascii()
        assert PeerIdentity.of({"subjectAltName": (("DNS", "x"), ("URI", uri))}) == (OPERATOR, name)
    assert PeerIdentity.of(None).kind == PeerIdentity.of({}).kind == STRANGER
    for strange in ({"subjectAltName": ()}, {"subjectAltName": (("URI", "dfs:wizard:merlin"),)}):
        with pytest.raises(Forbidden):
            PeerIdentity.of(strange)


def test_a_damaged_credential_is_named(credential, tmp_path, monkeypatch):
    good = credential(NODE, "a1").path
    for text in ("", good.read_text()[:900], good.read_text().replace("PRIVATE", "PIRATE")):
        (tmp_path / FILE).write_text(text)
        with pytest.raises(ConfigError, match=f"{FILE}.*copy it"):
            Credential(tmp_path / FILE)
    assert Credential.beside(tmp_path / "x" / "cluster.json") is None
    monkeypatch.setenv(VARIABLE, str(good))
    assert Credential.beside(tmp_path / "x" / "cluster.json").path == good
