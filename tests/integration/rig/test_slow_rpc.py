"""The real endpoint on a link that a real kernel limits. This file also runs in that namespace."""

import socket
import subprocess
import sys
from pathlib import Path
from unittest.mock import patch

import pytest
import trio

from dfs.auth.authority import CertificateAuthority
from dfs.env import Priority
from dfs.errors import Unreachable
from dfs.rpc.flow import drops
from dfs.testing.contracts.rpc import HANDLERS, RpcContract
from dfs.testing.contracts.slow_link import RATE, SlowLinkContract
from tests.unit.rpc.support import ID, make_credential, real_world

HOST = "10.0.0.1"
PORTS = "/proc/sys/net/ipv4/ip_local_port_range"
SET_UP = f"""
ip link set lo mtu 1500 up
ip address add {HOST}/32 dev lo
tc qdisc add dev lo root tbf rate {RATE}bps burst 16000 latency 100ms
echo 4096 16384 262144 > /proc/sys/net/ipv4/tcp_wmem
echo 30000 39999 > {PORTS}
exec "$@"
"""
DROP = f"""
echo 40000 49999 > {PORTS}
iptables -A INPUT -p tcp --sport 30000:39999 -j DROP
iptables -A INPUT -p tcp --dport 30000:39999 -j DROP
"""
DEEPEN = f"tc qdisc change dev lo root tbf rate {RATE}bps burst 16000 latency 10s"
SO_SNDBUFFORCE = 32


class RealLink(SlowLinkContract):
    def __init__(self, folder):
        authority = CertificateAuthority.create(ID)
        self.credentials = {n: make_credential(authority, folder / n) for n in ("client", "server")}

    def world(self):
        return real_world(f"tcp://{HOST}:7401", "", self.credentials)

    def drop_connections(self):
        subprocess.run(["sh", "-ec", DROP], check=True)

    async def call_through_a_deep_queue(self):
        """Each round trip takes about 1.5 s, and a new connection needs three."""
        await trio.run_process(DEEPEN.split())
        async with self.world() as world, trio.open_nursery() as nursery:
            to = await RpcContract().start(nursery, world, HANDLERS)
            await nursery.start(keep_queued, 0.8 * RATE)
            for timeout in (30, 0.5):
                await world.client.call(to, "describe", (), timeout=timeout)
            nursery.cancel_scope.cancel()

    async def drop_of_a_lone_connection(self):
        await self.drop_after_heavy_loss(others=())

    async def drop_after_heavy_loss(self, others=(Priority.NORMAL, Priority.LEASE)):
        with (
            patch.object(drops, "shows_congestion", return_value=True),
            patch.object(drops, "CONGESTED_TIMEOUT", 1000),
        ):
            async with self.world() as world, trio.open_nursery() as nursery:
                to = await RpcContract().start(nursery, world, HANDLERS)
                for priority in others:
                    await world.client.call(to, "describe", (), timeout=30, priority=priority)
                await world.client.call(to, "describe", (), bytes(2 * RATE), timeout=30)
                self.drop_connections()
                data = b"" if others else bytes(2 * RATE)  # This selects the connection.
                with pytest.raises(Unreachable, match="dropped"):
                    await world.client.call(to, "describe", (), data, timeout=30)
                nursery.cancel_scope.cancel()


async def keep_queued(size, task_status):
    """Keep so many bytes in the link's queue, by sending each datagram again when it arrives."""
    datagram = bytes(1400)
    with trio.socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.setsockopt(socket.SOL_SOCKET, SO_SNDBUFFORCE, 4 << 20)
        await sock.bind((HOST, 0))
        await sock.connect(sock.getsockname())
        for _ in range(int(size / len(datagram))):
            await sock.send(datagram)
        task_status.started()
        while True:
            await sock.send(await sock.recv(len(datagram)))


@pytest.mark.full
@pytest.mark.needs("CAP_SYS_ADMIN", "CAP_NET_ADMIN", "tc", "iptables")
@pytest.mark.parametrize(
    "prefix", ["test_", "call_through_a_deep_queue", "drop_after_heavy_loss", "drop_of_a_lone"]
)
def test_the_real_endpoint_keeps_the_contract_of_slow_links(tmp_path, prefix):
    program = [sys.executable, "-m", "tests.integration.rig.test_slow_rpc", tmp_path, prefix]
    command = ["unshare", "--net", "sh", "-ec", SET_UP, "sh", *program]
    subprocess.run(command, check=True, cwd=Path(__file__).parents[3])


if __name__ == "__main__":
    link = RealLink(Path(sys.argv[1]))
    for name in vars(SlowLinkContract) | vars(RealLink):
        if name.startswith(sys.argv[2]):
            print(name, flush=True)
            trio.run(getattr(link, name))
