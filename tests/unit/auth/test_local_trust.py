"""Identifying and admitting the user at the other end of a loopback connection."""

import os
import random
import socket
import struct

import pytest
import trio

from dfs.auth import local_trust
from dfs.auth.credentials import LENIENT, NODE
from dfs.auth.local_trust import LocalTrust, find_user
from dfs.base.clock import SystemClock
from dfs.daemon import lifecycle
from dfs.errors import ConfigError, Forbidden
from dfs.rpc.endpoint import RpcEndpoint
from tests.support.hosts import otheruser

pytestmark = pytest.mark.realtime
STRANGER = 12345
CLUSTER = b"c" * 16

# Sends its greeting and a request together, and exits before it can be identified.
SEND_AND_EXIT = f"""
import socket, sys
from dfs.base.codec import pack
from dfs.wire.connection import PROTOCOL
from dfs.wire.frame import CAST, HELLO, encode
hello = encode(HELLO, 0, pack((PROTOCOL, {CLUSTER!r}, "x", b"")))
cast = encode(CAST, 0, pack(("hit", ())))
for _ in range(int(sys.argv[2])):
    with socket.create_connection(("127.0.0.1", int(sys.argv[1]))) as sock:
        sock.sendall(hello + cast)
"""

# Takes a port and answers whatever it is asked.
IMPOSTOR = f"""
import random, sys, trio
from dfs.base.clock import SystemClock
from dfs.rpc.endpoint import RpcEndpoint

def ask(context, args, data):
    print("asked", flush=True)
    return (1,), b""

async def main():
    endpoint = RpcEndpoint(cluster_id={CLUSTER!r}, name="eve", clock=SystemClock(), random=random.Random(1))
    async with trio.open_nursery() as nursery:
        await nursery.start(endpoint.run)
        await endpoint.serve("tcp://127.0.0.1:0", {{"ask": ask}}, started=lambda a: print(a, flush=True))

trio.run(main)
"""


def endpoint(trust=None):
    return RpcEndpoint(
        cluster_id=CLUSTER, name="n", clock=SystemClock(), random=random.Random(4), trust=trust
    )


def connected(host="127.0.0.1", family=socket.AF_INET):
    """Both ends of a connection."""
    with socket.create_server((host, 0), family=family) as listener:
        client = socket.create_connection(listener.getsockname()[:2])
        return client, listener.accept()[0]


@pytest.mark.parametrize("search", [find_user, local_trust._search_proc_net])
@pytest.mark.parametrize("end", [("127.0.0.1", socket.AF_INET), ("::1", socket.AF_INET6)])
def test_both_ends_identify_the_user_of_the_other_end(search, end):
    client, server = connected(*end)
    with client, server:
        os.fchown(client.fileno(), STRANGER, -1)  # as if that user had created it
        os.fchown(server.fileno(), STRANGER + 1, -1)
        assert (search(server), search(client)) == (STRANGER, STRANGER + 1)


def test_ipv4_inside_ipv6_is_the_same_connection():
    with socket.create_server(("::", 0), family=socket.AF_INET6, dualstack_ipv6=True) as listener:
        port = listener.getsockname()[1]
        for host, family in (("127.0.0.1", socket.AF_INET), ("::ffff:127.0.0.1", socket.AF_INET6)):
            with socket.socket(family) as client:
                client.connect((host, port))
                server, _ = listener.accept()
                with server:
                    assert local_trust.is_loopback(server)
                    for sock in (client, server):
                        assert find_user(sock) == local_trust._search_proc_net(sock) == os.geteuid()


@pytest.mark.parametrize("search", [find_user, local_trust._search_proc_net])
def test_a_socket_without_a_process_is_not_attributed_to_root(search):
    client, server = connected()
    with server:
        client.close()
        with pytest.raises(ConnectionError):
            search(server)
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as waits,
        pytest.raises(ConnectionError),
    ):
        search(waits)


async def test_only_local_peers_are_checked(monkeypatch):
    client, server = connected()
    with client, server:
        nobody = LocalTrust(frozenset())
        assert "uid 0" in await nobody.find_untrusted(server)
        assert await LocalTrust(frozenset(), everybody=True).find_untrusted(server) == ""
        monkeypatch.setattr(
            local_trust, "_ends", lambda _: ((b"\x0a\0\0\1", 1), (b"\x0a\0\0\2", 2))
        )
        assert await nobody.find_untrusted(server) == ""


async def test_an_unmapped_uid_is_not_trusted(monkeypatch):
    client, server = connected()
    with client, server:
        monkeypatch.setattr(local_trust, "find_user", lambda _: 65534)
        message = await LocalTrust(frozenset({65534})).find_untrusted(server)
        assert "uid 65534" in message
        assert "only 'any' admits it" in message


async def test_users_and_groups_are_named():
    assert LocalTrust.of("").users == {0, os.geteuid()}
    assert LocalTrust.of("12345, daemon").users == {0, os.geteuid(), 12345, 1}
    assert LocalTrust.of("any").everybody
    with pytest.raises(ConfigError, match="no user or group 'nosuchuser'"):
        LocalTrust.of("daemon,nosuchuser")
    with pytest.raises(ConfigError, match="no user or group '@nosuchgroup'"):
        LocalTrust.of("@nosuchgroup")
    ours, theirs = socket.socketpair()
    with ours, theirs:
        assert (
            await LocalTrust(frozenset(), frozenset({0})).find_untrusted(ours) == ""
        )  # root's group
        assert await LocalTrust(frozenset(), frozenset({1})).find_untrusted(ours) != ""


@pytest.mark.parametrize(
    ("options", "variable", "users", "everybody"),
    [
        ((), None, {0, 77}, False),
        (("--local-users", "1001"), "1002", {0, 77, 1001}, False),
        ((), "1002", {0, 77, 1002}, False),
        (("--insecure-listen-any",), None, {0, 77}, True),
        (("--insecure-listen-any", "--local-users", "root"), None, {0, 77}, False),
        (("--local-users", "any"), None, {0, 77}, True),
    ],
)
def test_a_daemon_admits_its_trusted_users(
    monkeypatch, tmp_path, options, variable, users, everybody
):
    os.chown(tmp_path, 77, -1)  # the owner of the data already has full access to it
    monkeypatch.setenv(local_trust.VARIABLE, variable or "")
    args = lifecycle.parse_arguments("metadata", ["--data", str(tmp_path), *options])
    trust = lifecycle.choose_trust(args)
    assert (trust.users, trust.everybody) == (users | {os.geteuid()}, everybody)
    assert LocalTrust.of_environment() == trust  # as its workers have it


@pytest.mark.parametrize("switching", [False, True])
def test_a_daemon_that_requires_credentials_does_not_trust_every_local_user(
    monkeypatch, tmp_path, credential, switching
):
    """A sidecar proxy connects over loopback on behalf of clients that have no credential."""
    monkeypatch.setenv(local_trust.VARIABLE, "")
    if switching:
        (tmp_path / LENIENT).touch()
    args = lifecycle.parse_arguments("metadata", ["--data", str(tmp_path), "--insecure-listen-any"])
    assert lifecycle.choose_trust(args, credential(NODE, "a1")).everybody == switching


def test_a_daemon_that_restarts_itself_does_not_inherit_its_trusted_users(monkeypatch, tmp_path):
    """`dfs cluster secure` restarts daemons that trusted every local user until then."""

    def run_until_moved(_role, _make, args):
        assert lifecycle.choose_trust(args).everybody
        raise lifecycle.RestartRequired("the credential has changed")

    def execve(_program, _argv, environment):
        raise SystemExit(environment[local_trust.VARIABLE])

    monkeypatch.setenv(local_trust.VARIABLE, "")
    monkeypatch.setattr(lifecycle, "_run", run_until_moved)
    monkeypatch.setattr(lifecycle, "start_logging", lambda _level: None)
    monkeypatch.setattr(lifecycle.faulthandler, "enable", lambda: None)
    monkeypatch.setattr(os, "execve", execve)
    with pytest.raises(SystemExit) as restarted:
        lifecycle.main("metadata", None, ["--data", str(tmp_path), "--insecure-listen-any"])
    assert restarted.value.code == ""


async def test_a_vanished_peer_raises_a_connection_error():
    client, server = connected()
    with server:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        client.close()
        with pytest.raises(ConnectionError, match="no process owns the other end"):
            await LocalTrust.of("").find_untrusted(server)


@pytest.mark.full
async def test_an_untrusted_user_who_sends_and_closes_at_once_is_not_taken_for_root(tmp_path):
    script = tmp_path / "hit.py"
    script.write_text(SEND_AND_EXIT)
    hits = []
    server = endpoint()
    async with trio.open_nursery() as nursery:
        await nursery.start(server.run)
        handlers = {"hit": lambda *_: hits.append(1) or ((), b""), "ask": lambda *_: ((), b"")}
        address = await _serve(nursery, server, handlers)
        port = address.rpartition(":")[2]
        done = await trio.to_thread.run_sync(otheruser.run, STRANGER, script, port, 500)
        assert done.returncode == 0, done.stderr
        client = endpoint()
        await nursery.start(client.run)
        # accepted after all connections of the untrusted user
        await client.call(address, "ask", timeout=5.0)
        assert not hits
        await client.call(address, "hit", timeout=5.0)
        assert hits
        nursery.cancel_scope.cancel()


@pytest.mark.full
async def test_no_request_is_sent_to_a_server_of_an_untrusted_user(tmp_path):
    script = tmp_path / "impostor.py"
    script.write_text(IMPOSTOR)
    with otheruser.start(STRANGER, script) as process:
        try:
            address = (await trio.to_thread.run_sync(process.stdout.readline)).strip()
            async with trio.open_nursery() as nursery:
                client, friend = endpoint(), endpoint(LocalTrust.of(str(STRANGER)))
                await nursery.start(client.run)
                await nursery.start(friend.run)
                with pytest.raises(
                    Forbidden, match=f"{address}: the port is served by .* uid {STRANGER}"
                ):
                    await client.call(address, "ask", timeout=5.0)
                # Root is admitted everywhere, so the server only got the request of the client that
                # trusts it.
                assert (await friend.call(address, "ask", timeout=5.0))[0] == (1,)
                nursery.cancel_scope.cancel()
        finally:
            process.kill()
        assert process.stdout.read() == "asked\n"


async def _serve(nursery, server, handlers):
    started = trio.Event()
    addresses = []

    def note(address):
        addresses.append(address)
        started.set()

    async def serve():
        await server.serve("tcp://127.0.0.1:0", handlers, started=note)

    nursery.start_soon(serve)
    await started.wait()
    return addresses[0]
