"""Arbitrary bytes from a peer cause no crash or long wait, and other peers are still served."""

import random
import socket
import ssl

import pytest
import trio
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from dfs.admin.access.invitations import Invitation
from dfs.auth.credentials import NODE, PeerIdentity
from dfs.auth.grants import Grants, merge_siblings
from dfs.errors import ConfigError, Corrupt, DfsError, Forbidden
from tests.unit.rpc.support import serving

QUICK = settings(
    max_examples=200,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)


def hello(credential):
    """The first bytes of a client that encrypts."""
    out = ssl.MemoryBIO()
    tls = credential.client.wrap_bio(ssl.MemoryBIO(), out)
    with pytest.raises(ssl.SSLWantReadError):
        tls.do_handshake()
    return out.read()


@pytest.mark.full
@pytest.mark.realtime
async def test_a_broken_tls_handshake_ends_only_its_connection(credential, elsewhere, caplog):
    rnd = random.Random(7)
    good = hello(credential(NODE, "b2"))
    async with serving(credential(NODE, "a1")) as (server, address, client, _):
        host, port = address.removeprefix("tcp://").split(":")
        for i in range(150):
            data = bytearray(good)
            for _ in range(rnd.choice((0, 1, 3, 40))):
                data[rnd.randrange(1, len(data))] = rnd.randrange(256)
            data = data[: rnd.choice((len(data), rnd.randrange(1, len(data))))]
            if i % 5 == 0:
                data = b"\x16" + rnd.randbytes(rnd.choice((0, 5, 20_000)))
            with socket.create_connection((host, int(port)), timeout=5) as sock:
                sock.setblocking(False)
                sock.send(data)
                if i % 2:
                    sock.shutdown(socket.SHUT_WR)
                await trio.sleep(0.001)
        for _ in range(500):
            counts = server.statistics()
            if counts["accepted"] == counts["closed"] == 150:
                break
            await trio.sleep(0.01)
        assert counts["accepted"] == counts["closed"] == 150
        endpoint = await client(credential(NODE, "b2"))
        assert await endpoint.call(address, "ping", timeout=5)
    assert not [record for record in caplog.records if record.exc_info]


@QUICK
@given(st.binary(max_size=200))
def test_records_of_users(data):
    try:
        grants = merge_siblings((data,))
    except Corrupt, DfsError:
        return
    assert grants is None or isinstance(grants, Grants)


@pytest.mark.full
@QUICK
@given(st.text(max_size=80))
def test_names_in_certificates_and_invitations(text):
    assert (
        PeerIdentity.of({"subjectAltName": (("URI", PeerIdentity(NODE, text).uri()),)}).name == text
    )
    with pytest.raises(Forbidden):
        PeerIdentity.of({"subjectAltName": (("URI", text),)})
    try:
        found = Invitation.read(text)
    except ConfigError:
        return
    assert found is None
